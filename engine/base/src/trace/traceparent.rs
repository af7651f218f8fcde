//! The `traceparent` header, which joins the spans of several programs to one trace (W3C Trace
//! Context, level 1).

/// The header with the trace and the calling span.
pub const TRACEPARENT: &str = "traceparent";
/// The header in which tracing systems pass data to each other. It is forwarded unchanged.
pub const TRACESTATE: &str = "tracestate";
/// Length of the header in version 0.
const TRACEPARENT_BYTES: usize = 55;
/// The flag for a trace that the caller records.
const SAMPLED_FLAG: u8 = 1;

/// The calling span, as the header names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
// The text of the header.
#[display("00-{trace_id:032x}-{span_id:016x}-{:02x}", u8::from(*sampled))]
pub struct TraceParent {
    /// The trace; never 0.
    pub trace_id: u128,
    /// The span; never 0.
    pub span_id: u64,
    /// Whether the caller records the trace.
    pub sampled: bool,
}

impl TraceParent {
    /// Parses the header; `None` if it is malformed.
    #[must_use]
    pub fn parse(header: &str) -> Option<Self> {
        let header = header.trim();
        if !header.is_ascii() || header.len() < TRACEPARENT_BYTES {
            return None;
        }
        let (known, more) = header.split_at(TRACEPARENT_BYTES);
        let mut parts = known.split('-');
        let version = parse_hex(parts.next()?, 2)?;
        // Later versions may append fields after another dash.
        let fits = match version {
            0 => more.is_empty(),
            255 => false,
            _ => more.is_empty() || more.starts_with('-'),
        };
        let trace = parse_hex(parts.next()?, 32)?;
        let span = u64::try_from(parse_hex(parts.next()?, 16)?).ok()?;
        let flags = u8::try_from(parse_hex(parts.next()?, 2)?).ok()?;
        let whole = fits && parts.next().is_none() && trace != 0 && span != 0;
        whole.then_some(Self { trace_id: trace, span_id: span, sampled: flags & SAMPLED_FLAG != 0 })
    }
}

/// Parses exactly `digits` lowercase hex digits.
fn parse_hex(text: &str, digits: usize) -> Option<u128> {
    let plain = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if !plain || text.len() != digits {
        return None;
    }
    u128::from_str_radix(text, 16).ok()
}
