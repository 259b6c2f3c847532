eval "$(sampan completion bash)"
