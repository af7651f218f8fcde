//! Diagnoses why a server can't be reached: a TLS mismatch in either direction, a certificate
//! problem, or another service on the port.

use crate::node_client::{
    CONNECT_TIMEOUT, NodeArguments, NodeClient,
    capabilities::Capabilities,
    remedies::{NO_TLS_TEXT, known_remedy},
    status_text,
};
use base::text::hide_user;
use std::error::Error as _;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tonic::Status;

/// What to do about a call that did not reach the server; `None` if nothing is known, or if the
/// status is the server's answer.
pub(crate) async fn find_remedy(arguments: &NodeArguments, status: &Status) -> Option<String> {
    status.source()?;
    let error = status_text(status);
    if let Some(remedy) = known_remedy(&error) {
        return Some(remedy.to_owned());
    }
    let address = hide_user(&arguments.node);
    let address = address.strip_prefix("grpc://").unwrap_or(&address);
    if address.contains("://") {
        return None;
    }
    if speaks_tls(arguments).await {
        return Some(format!("the server speaks TLS: use grpcs://{address}"));
    }
    let host_and_port = address.rsplit('@').next().unwrap_or(address).trim_end_matches('/');
    let speaks_http = timeout(CONNECT_TIMEOUT, speaks_http_1(host_and_port)).await;
    speaks_http
        .is_ok_and(|answer| answer.unwrap_or(false))
        .then(|| "this port serves HTTP, not gRPC: use the gRPC port (server.listen)".to_owned())
}

/// Whether the server answers a TLS handshake, also if it refuses the client.
async fn speaks_tls(arguments: &NodeArguments) -> bool {
    let address = arguments.node.strip_prefix("grpc://").unwrap_or(&arguments.node);
    let (instance, tls) = (arguments.instance.clone(), arguments.tls.clone());
    let with_tls = NodeArguments { node: format!("grpcs://{address}").into(), instance, tls };
    let Ok(node) = NodeClient::open(&with_tls) else { return false };
    match timeout(CONNECT_TIMEOUT, Capabilities::fetch(&node.connection, &node.instance)).await {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => is_answer_by_tls(&status),
        Err(_) => false,
    }
}

/// Whether the error is one of a server with TLS: about a certificate, or an answer of gRPC.
fn is_answer_by_tls(status: &Status) -> bool {
    let text = status_text(status);
    !text.contains(NO_TLS_TEXT)
        && (status.source().is_none() || text.to_lowercase().contains("certificate"))
}

/// Whether an HTTP/1 server answers.
async fn speaks_http_1(address: &str) -> std::io::Result<bool> {
    let mut connection = TcpStream::connect(address).await?;
    let request = format!("GET / HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut start = [0; 7];
    connection.read_exact(&mut start).await?;
    Ok(start == *b"HTTP/1.")
}
