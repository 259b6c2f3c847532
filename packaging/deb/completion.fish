sampan completion fish | source
