"""The Python API: compose a config, prepare its data and train. The command line calls the same package."""
