"""The code above ``hora.runtime`` that the APIs of the frameworks share."""
