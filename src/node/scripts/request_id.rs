//! Request IDs, which tie a script's reply to its request (safety rule 11).

use redis::Value;

use crate::rt::random;

/// The last argument of a script call. The script echoes it, alone or as the first element of an array.
///
/// It is random, not a counter or a timestamp, because a proxy may carry the requests of many processes on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node) struct RequestId(u64);

impl RequestId {
    pub(in crate::node) fn random() -> Self {
        Self(random::bits())
    }

    pub(in crate::node) const fn get(self) -> u64 {
        self.0
    }

    pub(in crate::node) fn is_echoed_by(self, reply: &Value) -> bool {
        let echo = match reply {
            Value::Array(fields) => fields.first(),
            alone => Some(alone),
        };
        let mut digits = itoa::Buffer::new();
        echo.and_then(super::replies::bytes) == Some(digits.format(self.0).as_bytes())
    }
}
