//! The client protocols. A front end decodes a request, calls [`crate::api`] and encodes the result.
//!
//! A front end enforces only the rules of its protocol: syntax, message sizes and connection
//! limits. It never uses the router or a replica directly.

pub(crate) mod candidate;
pub(crate) mod grpc;
pub(crate) mod http;
