"""The code that ``hora.ray`` and ``hora.spark`` share. It imports neither Ray nor Spark."""
