"""One ``Launcher`` class for each program that can start a rank."""
