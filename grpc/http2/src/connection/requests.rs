//! Requests: their headers and their bodies.

use super::{
    Connection, ConnectionError, Shutdown, Socket, StreamError, control::check_dependency, refused,
};
use crate::{
    call::Call,
    frame::{
        CONTINUATION, DataPart, END_HEADERS, END_STREAM, ErrorCode, FrameHead, HAS_PRIORITY, PADDED,
    },
    hpack::{
        encode,
        field::{FieldName, SharedField},
    },
    request::{Head, Malformed, VaryingValues},
    request_body::{RequestBody, request_body},
    service::{Service, WholeRequest, WholeRequests},
    streams::{Closed, GatheredBody, GatheredRequest, Receiving, Stream},
    wire::SendState,
};
use bytes::{Buf, Bytes};
use http::{HeaderName, HeaderValue, Request, StatusCode, Version};
use std::{pin::Pin, rc::Rc, task::Context};

/// What a frame of headers costs beside its bytes: many small ones are refused like long headers.
const FRAME_COST_BYTES: usize = 256;

/// Requests that wait with a part of their body. The service does not count that memory yet.
const PARTIAL_BODIES_MAX: usize = 32;
const WRONG_LENGTH: &str = "the length of the body differs from content-length";

/// Headers that arrive in several frames.
pub(super) struct OpenBlock {
    stream: u32,
    ends_request: bool,
    block: Vec<u8>,
    frames: usize,
}

impl<T: Socket, S: Service> Connection<T, S> {
    pub(super) fn receive_headers(
        &mut self,
        head: FrameHead,
        mut payload: Bytes,
        cx: &mut Context<'_>,
    ) -> Result<(), ConnectionError> {
        if head.stream == 0 {
            return Err(refused(ErrorCode::ProtocolError, "HEADERS without a stream ID"));
        }
        let too_short = || refused(ErrorCode::FrameSizeError, "the HEADERS frame is too short");
        if head.has(PADDED) {
            let padding = payload.try_get_u8().map_err(|_| too_short())?;
            let length = payload.len().checked_sub(usize::from(padding));
            let too_long = || refused(ErrorCode::ProtocolError, "invalid padding");
            payload.truncate(length.ok_or_else(too_long)?);
        }
        if head.has(HAS_PRIORITY) {
            let [depends_on @ .., _] = *payload.first_chunk::<5>().ok_or_else(too_short)?;
            check_dependency(head.stream, depends_on)?;
            payload.advance(5);
        }
        if head.has(END_HEADERS) {
            return self.receive_block(head.stream, head.has(END_STREAM), &payload, cx);
        }
        self.open_block = Some(OpenBlock {
            stream: head.stream,
            ends_request: head.has(END_STREAM),
            block: payload.into(),
            frames: 1,
        });
        Ok(())
    }

    pub(super) fn receive_continuation(
        &mut self,
        head: FrameHead,
        payload: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<(), ConnectionError> {
        debug_assert_eq!(head.kind, CONTINUATION);
        let begun = self.open_block.take().filter(|begun| begun.stream == head.stream);
        let Some(mut begun) = begun else {
            return Err(refused(ErrorCode::ProtocolError, "CONTINUATION without headers"));
        };
        begun.block.extend_from_slice(payload);
        begun.frames += 1;
        let bytes_max = 2 * self.config.header_bytes_max;
        if begun.block.len() + begun.frames * FRAME_COST_BYTES > bytes_max.max(1 << 16) {
            return Err(refused(ErrorCode::EnhanceYourCalm, "the header block is too long"));
        }
        if head.has(END_HEADERS) {
            return self.receive_block(begun.stream, begun.ends_request, &begun.block, cx);
        }
        self.open_block = Some(begun);
        Ok(())
    }

    fn receive_block(
        &mut self,
        stream: u32,
        ends_request: bool,
        block: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<(), ConnectionError> {
        self.budget.count_progress();
        let mut fields = std::mem::take(&mut self.fields);
        let decoded = self.decoder.decode(block, &mut fields, self.config.header_bytes_max);
        let fits = decoded.map_err(|_| refused(ErrorCode::CompressionError, "invalid headers"))?;
        let received = if self.streams.open.contains_key(&stream) {
            self.receive_trailers(stream, ends_request, &fields, cx)
        } else {
            self.open_stream(stream, ends_request, fits.then_some(&fields), cx)
        };
        fields.clear();
        self.fields = fields;
        received
    }

    /// `fields` is `None` if there are too many.
    fn open_stream(
        &mut self,
        stream: u32,
        ends_request: bool,
        fields: Option<&Vec<SharedField>>,
        cx: &mut Context<'_>,
    ) -> Result<(), ConnectionError> {
        if !self.streams.is_idle(stream) {
            return match self.streams.how_closed(stream) {
                Some(Closed::ByNode) => Ok(()),
                Some(Closed::ByClient) => {
                    Err(refused(ErrorCode::StreamClosed, "headers on a closed stream"))
                }
                None => Err(refused(
                    ErrorCode::ProtocolError,
                    "the stream ID is lower than a previous one",
                )),
            };
        }
        if stream.is_multiple_of(2) {
            return Err(refused(ErrorCode::ProtocolError, "the stream ID is even"));
        }
        self.streams.last = stream;
        if self.shutdown == Shutdown::Final {
            // The client knows that the request was not served, and may repeat it elsewhere.
            self.streams.remember(stream, Closed::ByNode);
            return Ok(());
        }
        if self.streams.open.len() >= self.config.streams_max {
            self.stream_error = Some(StreamError::TooManyStreams);
            return self.reset_stream(stream, ErrorCode::RefusedStream);
        }
        let Some(fields) = fields else {
            self.refuse_headers(stream, ends_request);
            return Ok(());
        };
        let found = self.heads.head_of(fields, |head| self.service.prepare(head));
        let head = found.and_then(|(head, varying)| {
            let is_short = ends_request && head.content_length.unwrap_or(0) > 0;
            if is_short { Err(Malformed(WRONG_LENGTH)) } else { Ok((head, varying)) }
        });
        match head {
            Ok((head, varying)) => {
                self.begin_request(stream, ends_request, (head, varying), cx);
                Ok(())
            }
            Err(Malformed(reason)) => self.reset_invalid(stream, ErrorCode::ProtocolError, reason),
        }
    }

    fn refuse_headers(&mut self, stream: u32, ends_request: bool) {
        let mut block = Vec::new();
        let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
        encode::encode_headers(status, &self.config.long_headers_reply, &mut block);
        self.stream_error = Some(StreamError::HeadersTooLarge);
        let mut wire = self.wire.borrow_mut();
        wire.write_headers(stream, &block, true);
        if !ends_request {
            wire.write_reset(stream, ErrorCode::NoError);
        }
        self.streams.remember(stream, Closed::ByNode);
    }

    fn begin_request(
        &mut self,
        stream: u32,
        ends_request: bool,
        (head, varying): (Rc<Head>, VaryingValues),
        cx: &mut Context<'_>,
    ) {
        let promised_bytes = head.content_length;
        let takes_whole = head.takes_whole;
        let gathered = GatheredRequest { head, varying, body: GatheredBody::default() };
        let open = Stream {
            sending: Rc::new(SendState::new(stream, self.client_window)),
            receiving: Receiving::Whole(gathered),
            window: i64::from(self.config.stream_window),
            credit: 0,
            growth: None,
            promised_bytes,
        };
        self.streams.open.insert(stream, open);
        match takes_whole {
            WholeRequests::Never => self.begin_streaming(stream, cx),
            WholeRequests::UpTo(_) => self.at_once.push(stream),
        }
        if ends_request {
            self.end_request(stream, cx);
        }
    }

    fn receive_trailers(
        &mut self,
        stream: u32,
        ends_request: bool,
        fields: &[SharedField],
        cx: &mut Context<'_>,
    ) -> Result<(), ConnectionError> {
        let open = self.streams.open.get(&stream);
        if open.is_some_and(|open| matches!(open.receiving, Receiving::Ended)) {
            return Err(refused(ErrorCode::StreamClosed, "headers after the end of a request"));
        }
        let is_header = |field: &SharedField| {
            matches!(field.name, FieldName::Header(_) | FieldName::Varying(_))
        };
        let has_all = open.is_some_and(|open| open.promised_bytes.unwrap_or(0) == 0);
        if ends_request && has_all && fields.iter().all(is_header) {
            self.end_request(stream, cx);
            Ok(())
        } else {
            self.reset_invalid(stream, ErrorCode::ProtocolError, "invalid trailers")
        }
    }

    pub(super) fn receive_data(
        &mut self,
        part: DataPart,
        cx: &mut Context<'_>,
    ) -> Result<(), ConnectionError> {
        let DataPart { stream, bytes, is_first, flow_bytes, padding_bytes, ends_request } = part;
        if self.open_block.is_some() || self.streams.is_idle(stream) {
            return Err(refused(ErrorCode::ProtocolError, "data without headers"));
        }
        self.window -= flow_bytes as i64;
        if self.window < 0 {
            return Err(refused(
                ErrorCode::FlowControlError,
                "data exceeds the flow-control window",
            ));
        }
        if flow_bytes == 0 && is_first && !ends_request {
            self.budget.count_idle_frame()?;
        } else {
            self.budget.count_progress();
        }
        let length = bytes.len();
        let Some(open) = self.streams.open.get_mut(&stream) else {
            self.credit(stream, padding_bytes + length);
            return match self.streams.how_closed(stream) {
                Some(Closed::ByClient) if is_first => {
                    Err(refused(ErrorCode::StreamClosed, "data on a closed stream"))
                }
                // The client did not know yet.
                _ => Ok(()),
            };
        };
        if matches!(open.receiving, Receiving::Ended) {
            return Err(refused(ErrorCode::StreamClosed, "data after the end of a request"));
        }
        open.window -= flow_bytes as i64;
        let promised = open.promised_bytes.map(|promised| promised.checked_sub(length as u64));
        let keeps_promise = match promised {
            Some(Some(left)) => left == 0 || !ends_request,
            Some(None) => false,
            None => true,
        };
        open.promised_bytes = promised.flatten();
        // The connection's window limits the memory, so a client that overruns the small window of
        // a new stream stalls only itself.
        let tolerated = self.config.stream_window_max.saturating_sub(self.config.stream_window);
        let tolerated = tolerated + self.config.distant.map_or(0, |far| far.initial_extra);
        let is_over = open.window < -i64::from(tolerated);
        if is_over || !keeps_promise {
            self.credit(stream, padding_bytes + length);
            return match is_over {
                true => {
                    let reason = "more data than the stream's window allows";
                    self.reset_invalid(stream, ErrorCode::FlowControlError, reason)
                }
                false => self.reset_invalid(stream, ErrorCode::ProtocolError, WRONG_LENGTH),
            };
        }
        self.pass_on(stream, bytes, cx);
        self.credit(stream, padding_bytes);
        if ends_request {
            self.end_request(stream, cx);
        }
        Ok(())
    }

    /// Gives data of an open stream to whoever reads it.
    fn pass_on(&mut self, stream: u32, bytes: Bytes, cx: &mut Context<'_>) {
        let Some(open) = self.streams.open.get_mut(&stream) else { return };
        let length = bytes.len();
        match &mut open.receiving {
            Receiving::Whole(gathered) => {
                gathered.body.push(bytes);
                let is_long = gathered.body.len() > gathered.head.whole_bytes_max();
                self.credit(stream, length);
                if is_long {
                    self.begin_streaming(stream, cx);
                }
            }
            Receiving::Body(body) => {
                if length > 0 && !body.send(bytes) {
                    open.receiving = Receiving::Ignored;
                    self.credit(stream, length);
                }
            }
            Receiving::Answered { bytes_left, .. } => {
                *bytes_left = bytes_left.saturating_sub(length);
                if *bytes_left == 0 && open.is_stalled() {
                    self.stop_answered_request(stream);
                }
                self.credit(stream, length);
            }
            Receiving::Ignored | Receiving::Ended => self.credit(stream, length),
        }
    }

    /// Lets the service read a request that has not arrived whole.
    fn begin_streaming(&mut self, stream: u32, cx: &mut Context<'_>) {
        let Some(open) = self.streams.open.get_mut(&stream) else { return };
        let Receiving::Whole(gathered) = std::mem::replace(&mut open.receiving, Receiving::Ignored)
        else {
            return;
        };
        let received = gathered.body.into_bytes();
        let (sender, body) = request_body(stream, &self.credits, received);
        open.receiving = Receiving::Body(sender);
        self.has_bodies = true;
        let varying = self.config.varying_headers.iter().zip(gathered.varying);
        let varying = varying.filter_map(|(name, value)| Some((name.clone(), value?)));
        let called = self.service.call(build_request(&gathered.head, varying, body));
        let call = Call::new(open.sending.clone(), self.wire.clone(), called);
        self.begin_call(call, cx);
    }

    /// Streams the requests that wait for the rest of their body. Without `all`, those that have no
    /// part of it go on waiting, and so do the first [`PARTIAL_BODIES_MAX`] others.
    pub(super) fn stream_incomplete(&mut self, all: bool, cx: &mut Context<'_>) {
        let (mut at_once, mut partial) = (std::mem::take(&mut self.at_once), 0);
        at_once.retain(|&stream| {
            let receiving = self.streams.open.get(&stream).map(|open| &open.receiving);
            let Some(Receiving::Whole(gathered)) = receiving else { return false };
            partial += usize::from(gathered.body.len() > 0);
            let waits = !all && (gathered.body.len() == 0 || partial <= PARTIAL_BODIES_MAX);
            if !waits {
                self.begin_streaming(stream, cx);
            }
            waits
        });
        self.at_once = at_once;
    }

    fn end_request(&mut self, stream: u32, cx: &mut Context<'_>) {
        let Some(open) = self.streams.open.get_mut(&stream) else { return };
        if open.is_answered() {
            self.streams.remove(stream, Closed::ByClient);
            return;
        }
        match std::mem::replace(&mut open.receiving, Receiving::Ended) {
            Receiving::Whole(GatheredRequest { head, varying, body, .. }) => {
                let request = WholeRequest { head, varying, body: body.into_bytes() };
                let called = self.service.call_whole(request);
                let call = Call::new_whole(open.sending.clone(), self.wire.clone(), called);
                self.begin_call(call, cx);
            }
            Receiving::Body(body) => body.end(Ok(())),
            Receiving::Ignored | Receiving::Answered { .. } | Receiving::Ended => {}
        }
    }

    /// Most calls are answered at once, and need no place among the others.
    fn begin_call(&self, mut call: Call<S>, cx: &mut Context<'_>) {
        if Pin::new(&mut call).poll(cx).is_pending() {
            self.calls.push(call);
        }
    }
}

fn build_request(
    head: &Head,
    varying: impl Iterator<Item = (HeaderName, HeaderValue)>,
    body: RequestBody,
) -> Request<RequestBody> {
    let mut request = Request::new(body);
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = head.uri.clone();
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = head.headers.clone();
    *request.extensions_mut() = head.extensions.clone();
    request.headers_mut().extend(varying);
    request
}
