"""Admission checks for routes, and for the settings of the router and of ACME."""
