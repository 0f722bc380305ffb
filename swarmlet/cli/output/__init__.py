"""How commands print: tables, `--format` templates, JSON and progress lines."""
