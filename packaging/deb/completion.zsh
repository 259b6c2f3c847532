#compdef sampan
eval "$(sampan completion zsh)"
_sampan "$@"
