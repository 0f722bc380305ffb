"""What all commands are built on: flag parsing as in Docker, help, suggestions and shell completion."""
