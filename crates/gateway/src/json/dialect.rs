//! The two forms of JSON that the client port speaks, and the conversion of one message.

use bytes::Bytes;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor};
use tokio::sync::Semaphore;
use tonic::Status;

use super::{atoll, etcd};
use crate::frames::framed;

/// Larger messages are converted on a worker thread.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Values in a request. A parsed value can take a hundred times the size of its text.
const VALUES_MAX: usize = 50_000;

/// Limits the conversions on worker threads, whose memory no budget counts.
static WORKERS: Semaphore = Semaphore::const_new(2);

/// Whose API a JSON request calls.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    Atoll,
    Etcd,
}

impl Dialect {
    /// Returns the API whose prefix the path has.
    pub(crate) fn of(path: &str) -> Option<Self> {
        if path.starts_with(atoll::PREFIX) {
            return Some(Self::Atoll);
        }
        etcd::route(path).map(|_| Self::Etcd)
    }

    /// Returns the gRPC frame for a request.
    pub(super) async fn read(
        self,
        schema: MessageDescriptor,
        text: Bytes,
    ) -> Result<Bytes, Status> {
        convert(text.len(), move || {
            if count_values(&text) > VALUES_MAX {
                let text = format!("JSON request refused: it has over {VALUES_MAX} values");
                return Err(self.too_large(text));
            }
            Ok(framed(&match self {
                Self::Atoll => atoll::read(schema, &text)?,
                Self::Etcd => etcd::read(schema, &text)?,
            }))
        })
        .await
    }

    /// Returns a response of `method` as JSON. `growth` is from [`Self::growth`].
    pub(super) async fn write(
        self,
        method: MethodDescriptor,
        encoded: Bytes,
        growth: usize,
    ) -> Result<Bytes, Status> {
        // A buffer that grows by doubling takes several times the memory that is counted for it.
        let capacity = encoded.len() + encoded.len() / 8 + growth;
        convert(encoded.len(), move || {
            let message = DynamicMessage::decode(method.output(), encoded)
                .map_err(|error| Status::internal(error.to_string()))?;
            match self {
                Self::Atoll => Ok(atoll::write(&message, capacity)),
                Self::Etcd => etcd::write(&message, method.is_server_streaming()),
            }
        })
        .await
    }

    /// How many times its size a large value can have as JSON, rounded up.
    pub(super) fn growth_factor_max(self) -> usize {
        match self {
            Self::Atoll => "\\u0000".len(),
            Self::Etcd => 2,
        }
    }

    /// Estimates how many bytes a response grows by, if it has to wait for a worker thread.
    pub(super) fn growth(self, encoded: &[u8]) -> usize {
        match self {
            _ if encoded.len() <= INLINE_BYTES_MAX => 0,
            Self::Atoll => atoll::escape_bytes(encoded).max(encoded.len() / 3),
            Self::Etcd => encoded.len() / 3,
        }
    }

    /// The body of a call that has failed.
    pub(super) fn error(self, status: &Status) -> Bytes {
        match self {
            Self::Atoll => atoll::error(status),
            Self::Etcd => etcd::error(status),
        }
    }

    /// The last line of a stream that fails.
    pub(super) fn stream_error(self, status: &Status) -> Bytes {
        match self {
            Self::Atoll => atoll::error(status),
            Self::Etcd => etcd::stream_error(status),
        }
    }

    /// The refusal of a request that is over a limit.
    pub(super) fn too_large(self, text: String) -> Status {
        match self {
            Self::Atoll => atoll::refused(atoll_base::Code::TooLarge, text),
            Self::Etcd => Status::resource_exhausted(text),
        }
    }
}

/// An upper bound on the values that parsing makes of `text`, less one.
fn count_values(text: &[u8]) -> usize {
    let (mut count, mut is_in_string, mut is_escaped) = (0, false, false);
    for byte in text {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => is_escaped = *byte == b'\\',
            b'{' | b'[' | b',' => count += 1,
            _ => {}
        }
    }
    count
}

async fn convert(
    bytes: usize,
    work: impl FnOnce() -> Result<Bytes, Status> + Send + 'static,
) -> Result<Bytes, Status> {
    if bytes <= INLINE_BYTES_MAX {
        return work();
    }
    let permit = WORKERS.acquire().await;
    // The thread owns the permit: it continues when its caller disconnects.
    let converted = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    converted.await.map_err(|error| Status::internal(error.to_string()))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_in_strings_counts_as_no_values() {
        assert_eq!(count_values(br#"{"value":"{\"a\":[1,2]},\\","then":[{},{}]}"#), 6);
    }
}
