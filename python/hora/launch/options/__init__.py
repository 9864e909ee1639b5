"""horarun's options, from the command line, a configuration file and the environment."""
