"""Shared by the testbed's Python scripts. Each folder that imports it has a symbolic link to it."""
