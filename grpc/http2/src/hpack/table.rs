//! The fields that a client can name by a number: a fixed list, and what it has sent before.

use super::field::{Field, SharedField};
use std::{collections::VecDeque, rc::Rc};

/// RFC 7541, appendix A. The first has the number 1.
#[rustfmt::skip]
const STATIC_FIELDS: [(&str, &str); 61] = [
    (":authority", ""), (":method", "GET"), (":method", "POST"), (":path", "/"),
    (":path", "/index.html"), (":scheme", "http"), (":scheme", "https"), (":status", "200"),
    (":status", "204"), (":status", "206"), (":status", "304"), (":status", "400"),
    (":status", "404"), (":status", "500"), ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"), ("accept-language", ""), ("accept-ranges", ""),
    ("accept", ""), ("access-control-allow-origin", ""), ("age", ""), ("allow", ""),
    ("authorization", ""), ("cache-control", ""), ("content-disposition", ""),
    ("content-encoding", ""), ("content-language", ""), ("content-length", ""),
    ("content-location", ""), ("content-range", ""), ("content-type", ""), ("cookie", ""),
    ("date", ""), ("etag", ""), ("expect", ""), ("expires", ""), ("from", ""), ("host", ""),
    ("if-match", ""), ("if-modified-since", ""), ("if-none-match", ""), ("if-range", ""),
    ("if-unmodified-since", ""), ("last-modified", ""), ("link", ""), ("location", ""),
    ("max-forwards", ""), ("proxy-authenticate", ""), ("proxy-authorization", ""), ("range", ""),
    ("referer", ""), ("refresh", ""), ("retry-after", ""), ("server", ""), ("set-cookie", ""),
    ("strict-transport-security", ""), ("transfer-encoding", ""), ("user-agent", ""), ("vary", ""),
    ("via", ""), ("www-authenticate", ""),
];

/// The first ID that no static field has.
pub(super) const FIRST_FREE_ID: u64 = STATIC_FIELDS.len() as u64;

thread_local! {
    static SHARED_STATIC_FIELDS: Vec<SharedField> = (0_u64..)
        .zip(STATIC_FIELDS)
        .map(|(id, (name, value))| {
            Rc::new(Field::new(id, (name.as_bytes(), value.as_bytes()), true))
        })
        .collect();
}

pub(super) struct FieldTable {
    /// The newest first.
    sent: VecDeque<SharedField>,
    /// Of all fields in `sent`, with their overhead.
    size: usize,
    size_max: usize,
}

impl FieldTable {
    pub(super) fn new(size_max: usize) -> Self {
        Self { sent: VecDeque::new(), size: 0, size_max }
    }

    pub(super) fn get(&self, number: usize) -> Option<SharedField> {
        match number.checked_sub(1)?.checked_sub(STATIC_FIELDS.len()) {
            Some(sent) => self.sent.get(sent).cloned(),
            None => SHARED_STATIC_FIELDS.with(|fields| fields.get(number - 1).cloned()),
        }
    }

    /// Adds a field, and drops the oldest ones for which there is no room any more. A field that is
    /// larger than the table empties it.
    pub(super) fn add(&mut self, field: SharedField) {
        self.shrink_to(self.size_max.saturating_sub(field.size));
        if field.size <= self.size_max {
            self.size += field.size;
            self.sent.push_front(field);
        }
    }

    pub(super) fn set_size_max(&mut self, size_max: usize) {
        self.size_max = size_max;
        self.shrink_to(size_max);
    }

    fn shrink_to(&mut self, size: usize) {
        while self.size > size
            && let Some(oldest) = self.sent.pop_back()
        {
            self.size -= oldest.size;
        }
    }
}
