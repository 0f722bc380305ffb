"""Describes how two specs or revisions differ. Pure."""
