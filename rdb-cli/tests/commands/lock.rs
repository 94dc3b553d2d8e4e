//! Tests `flaredb lock` with real stores, signals and terminals.
