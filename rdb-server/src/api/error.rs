//! The result types of API operations.

use futures::stream::BoxStream;
use rdb_runtime::error::Error;

/// The result of an operation.
pub type ApiResult<T> = Result<T, ApiError>;

/// A streamed response.
pub type ApiStream<T> = BoxStream<'static, ApiResult<T>>;

/// An error, with what a front end needs to decide whether to suggest a retry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct ApiError {
    /// The reason, message and metadata.
    pub error: Error,
    /// Whether the request is safe to retry even if its outcome is unknown.
    pub idempotent: bool,
}

impl ApiError {
    pub(crate) fn new(error: Error, idempotent: bool) -> ApiError {
        ApiError { error, idempotent }
    }

    /// The error of a request that is always safe to retry.
    pub(crate) fn idempotent(error: Error) -> ApiError {
        ApiError::new(error, true)
    }
}
