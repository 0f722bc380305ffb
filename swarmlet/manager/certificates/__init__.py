"""Holds only a program that older daemons start by name. The code is in `https.certificates`."""
