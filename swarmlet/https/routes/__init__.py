"""Parses and normalizes routes, their options and their password files. Pure."""
