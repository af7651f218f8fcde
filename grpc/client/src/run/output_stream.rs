//! Prints one output stream of an action, stdout or stderr: while the action runs, and the rest
//! from its result. Each byte is printed once, unless the node runs the action again with another
//! output.

use crate::{node_client::NodeClient, output::print_message};
use anyhow::Context;
use base::{
    digest::{Digest, DigestFunction},
    reapi::output_stream::OutputStream,
    tier::Tier,
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use proto::{
    bytestream::{ReadRequest, byte_stream_client::ByteStreamClient},
    reapi,
};
use std::{
    hash::{DefaultHasher, Hasher},
    io::{self, Write},
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::Mutex,
    task::{JoinError, JoinHandle, spawn_blocking},
    time::timeout,
};

/// Timeout of the live stream after the action has ended.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(10);

/// The output can't be printed.
#[derive(Debug, thiserror::Error)]
#[error("printing: {0}")]
pub(crate) struct PrintError(#[from] io::Error);

impl PrintError {
    /// Whether the reader has closed the pipe.
    pub(crate) fn is_broken_pipe(&self) -> bool {
        self.0.kind() == io::ErrorKind::BrokenPipe
    }
}

/// The bytes that were printed or are being printed.
#[derive(Default)]
struct Printed {
    length: u64,
    hasher: DefaultHasher,
}

/// The state of one output stream.
pub(crate) struct StreamPrinter {
    stream: OutputStream,
    printed: Arc<Mutex<Printed>>,
    /// Reads the live output. It may end before the action, when the node refuses or the connection
    /// breaks; [`Self::finish`] prints the rest.
    reader: Option<JoinHandle<Result<(), PrintError>>>,
}

impl StreamPrinter {
    pub(crate) fn new(stream: OutputStream) -> Self {
        Self { stream, printed: Arc::default(), reader: None }
    }

    /// Starts to print the live output with this resource name.
    ///
    /// # Errors
    /// The output can't be printed.
    pub(crate) async fn start(&mut self, node: &NodeClient, name: &str) -> Result<(), PrintError> {
        if name.is_empty() || self.reader.as_ref().is_some_and(|reader| !reader.is_finished()) {
            return Ok(());
        }
        if let Some(result) = self.reader.take() {
            reader_result(result.await)?;
        }
        let request = ReadRequest { resource_name: name.to_owned(), ..ReadRequest::default() };
        let client = ByteStreamClient::new(node.connection.clone());
        let (stream, printed) = (self.stream, self.printed.clone());
        self.reader = Some(tokio::spawn(async move {
            let mut printed = printed.lock_owned().await;
            // A second pass prints another run's output from its beginning.
            for _ in 0..2 {
                let Ok(pieces) = client.clone().read(request.clone()).await else { break };
                let pieces = pieces.into_inner().map_ok(|piece| piece.data);
                if !matches!(printed.continue_with(stream, pieces).await?, Ok(false)) {
                    break;
                }
            }
            Ok(())
        }));
        Ok(())
    }

    /// Waits until printing fails, and returns the error.
    pub(crate) async fn wait_for_print_error(&mut self) -> PrintError {
        if let Some(reader) = &mut self.reader {
            let result = reader_result(reader.await);
            self.reader = None;
            if let Err(error) = result {
                return error;
            }
        }
        std::future::pending().await
    }

    /// Forgets what was printed: the action is queued again and will write its output from the
    /// start.
    ///
    /// # Errors
    /// The output can't be printed.
    pub(crate) async fn restart(&mut self) -> Result<(), PrintError> {
        if let Some(reader) = self.reader.take() {
            reader.abort();
            reader_result(reader.await)?;
        }
        self.printed.lock().await.restart();
        Ok(())
    }

    /// Waits for the end of the live output.
    ///
    /// # Errors
    /// The output can't be printed.
    pub(crate) async fn end(&mut self) -> Result<(), PrintError> {
        let Some(mut reader) = self.reader.take() else { return Ok(()) };
        let ended = timeout(LAST_OUTPUT_TIMEOUT, &mut reader).await;
        reader.abort();
        ended.map_or(Ok(()), reader_result)
    }

    /// Prints what is left of the complete output, after the action has ended.
    ///
    /// # Errors
    /// The output can't be printed, or the node can't provide it.
    pub(crate) async fn finish(
        mut self,
        node: &NodeClient,
        raw: &Bytes,
        (function, stored): (DigestFunction, Option<&reapi::Digest>),
    ) -> anyhow::Result<()> {
        self.end().await?;
        let stored = stored.map(|it| Digest::parse(function, &it.hash, it.size_bytes));
        let stored = stored.transpose()?.filter(|_| raw.is_empty());
        let missing = || format!("{}: the output", node.address);
        let mut printed = self.printed.lock().await;
        for _ in 0..2 {
            let pieces = match stored {
                Some(digest) => node.blobs.read(digest, 0).await.with_context(missing)?,
                None => stream::iter([Ok(raw.clone())]).boxed(),
            };
            if printed.continue_with(self.stream, pieces).await?.with_context(missing)? {
                break;
            }
        }
        Ok(())
    }
}

impl Printed {
    fn restart(&mut self) {
        if std::mem::take(self).length > 0 {
            print_message(
                "the node is retrying the action; its output restarts from the beginning",
            );
        }
    }

    /// Prints the rest of a whole output. If that does not begin with what was printed, it only
    /// restarts, and returns false.
    async fn continue_with<E>(
        &mut self,
        stream: OutputStream,
        pieces: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<Result<bool, E>, PrintError> {
        let (mut pieces, mut seen) = (pin!(pieces), Self::default());
        while let Some(piece) = pieces.next().await {
            let mut piece = match piece {
                Ok(piece) => piece,
                Err(error) => return Ok(Err(error)),
            };
            let repeated = (self.length - seen.length).min(piece.len() as u64);
            seen.add(&piece.split_to(repeated as usize));
            if seen.length == self.length && seen.hasher.finish() != self.hasher.finish() {
                break;
            }
            // Counted first, because the thread finishes even if this future is dropped.
            seen.add(&piece);
            self.add(&piece);
            print_bytes(stream, piece).await?;
        }
        let is_same = seen.hasher.finish() == self.hasher.finish();
        if !is_same {
            self.restart();
        }
        Ok(Ok(is_same))
    }

    fn add(&mut self, bytes: &[u8]) {
        self.length += bytes.len() as u64;
        self.hasher.write(bytes);
    }
}

/// Prints on a thread of its own, so that a full pipe does not block signals.
async fn print_bytes(stream: OutputStream, bytes: Bytes) -> Result<(), PrintError> {
    let printed = spawn_blocking(move || match stream {
        OutputStream::Stdout => write_and_flush(io::stdout(), &bytes),
        OutputStream::Stderr => write_and_flush(io::stderr(), &bytes),
    });
    Ok(printed.await.map_err(io::Error::from)??)
}

/// Flushes, so that a reader does not wait for the next line.
fn write_and_flush(mut to: impl Write, bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes)?;
    to.flush()
}

/// The error of printing; an aborted task is no error.
fn reader_result(result: Result<Result<(), PrintError>, JoinError>) -> Result<(), PrintError> {
    result.unwrap_or(Ok(()))
}
