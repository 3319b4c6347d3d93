"""Support for users' own optimizer classes and learning-rate schedules."""
