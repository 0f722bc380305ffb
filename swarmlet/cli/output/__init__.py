"""How commands print: tables, `--format` templates, JSON, progress lines and escaping for terminals."""
