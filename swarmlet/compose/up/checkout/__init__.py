"""Reads the project's folder and its git repository, and packs mounted files into archives."""
