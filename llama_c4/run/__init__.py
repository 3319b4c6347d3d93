"""One run: compose, check, build, train, resume, load and export it."""
