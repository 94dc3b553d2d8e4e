//! An interactive shell on a pseudo-terminal.
