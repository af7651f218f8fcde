//! Prints one output stream of an action, stdout or stderr: while the action runs, and the rest
//! from its result. Each byte is printed once.

use crate::{node_client::NodeClient, output::print_message};
use anyhow::Context;
use base::{
    digest::{Digest, DigestFunction},
    reapi::output_stream::OutputStream,
    tier::Tier,
};
use bytes::Bytes;
use futures_util::TryStreamExt;
use proto::{
    bytestream::{ReadRequest, byte_stream_client::ByteStreamClient},
    reapi,
};
use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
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

/// The state of one output stream.
pub(crate) struct StreamPrinter {
    stream: OutputStream,
    /// Bytes that were printed or are being printed.
    printed_bytes: Arc<AtomicU64>,
    /// Reads the live output. It may end before the action, when the node refuses or the connection
    /// breaks; [`Self::finish`] prints the rest.
    reader: Option<JoinHandle<Result<(), PrintError>>>,
}

impl StreamPrinter {
    pub(crate) fn new(stream: OutputStream) -> Self {
        Self { stream, printed_bytes: Arc::default(), reader: None }
    }

    /// Starts to print the live output with this resource name, from the first byte that was not
    /// printed yet.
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
        let read_offset = self.printed_bytes.load(Ordering::Relaxed);
        let request = ReadRequest {
            resource_name: name.to_owned(),
            read_offset: i64::try_from(read_offset).unwrap_or(i64::MAX),
            read_limit: 0,
        };
        let mut client = ByteStreamClient::new(node.connection.clone());
        let (stream, printed) = (self.stream, self.printed_bytes.clone());
        self.reader = Some(tokio::spawn(async move {
            let Ok(pieces) = client.read(request).await else { return Ok(()) };
            let mut pieces = pieces.into_inner();
            while let Ok(Some(piece)) = pieces.message().await {
                print_bytes(stream, piece.data, &printed).await?;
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
        if self.printed_bytes.swap(0, Ordering::Relaxed) > 0 {
            print_message(
                "the node is retrying the action; its output restarts from the beginning",
            );
        }
        Ok(())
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
        if let Some(mut reader) = self.reader.take() {
            match timeout(LAST_OUTPUT_TIMEOUT, &mut reader).await {
                Ok(result) => reader_result(result)?,
                Err(_) => reader.abort(),
            }
        }
        let printed = self.printed_bytes.load(Ordering::Relaxed);
        if !raw.is_empty() {
            let printed = usize::try_from(printed).unwrap_or(usize::MAX).min(raw.len());
            return Ok(self.print(raw.slice(printed..)).await?);
        }
        let Some(stored) = stored else { return Ok(()) };
        let digest = Digest::parse(function, &stored.hash, stored.size_bytes)?;
        if printed >= digest.size() {
            return Ok(());
        }
        let missing = || format!("{}: the output {digest}", node.address);
        let mut pieces = node.blobs.read(digest, printed).await.with_context(missing)?;
        while let Some(piece) = pieces.try_next().await.with_context(missing)? {
            self.print(piece).await?;
        }
        Ok(())
    }

    async fn print(&self, bytes: Bytes) -> Result<(), PrintError> {
        print_bytes(self.stream, bytes, &self.printed_bytes).await
    }
}

/// Prints on a thread of its own, so that a full pipe does not block signals.
async fn print_bytes(
    stream: OutputStream,
    bytes: Bytes,
    printed: &AtomicU64,
) -> Result<(), PrintError> {
    // Counted before it is printed, because the thread finishes even if this future is dropped.
    printed.fetch_add(bytes.len() as u64, Ordering::Relaxed);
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
