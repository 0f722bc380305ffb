"""The subset of Go's text/template that Docker uses: the interpreter and its built-in functions."""
