"""Modules that the benchmark scripts share. Each folder that needs them has a symbolic link to this one."""
