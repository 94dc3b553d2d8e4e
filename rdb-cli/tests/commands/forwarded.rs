//! Runs every command through one forwarded port, as with `ssh -L` or `kubectl port-forward`.
