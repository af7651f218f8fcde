//! What to do about a call that did not reach the node, or whose caller the node does not know.

use crate::node_client::status_text;
use std::error::Error as _;
use tonic::{Code, Status};

pub(crate) const NO_TLS_TEXT: &str = "no TLS on that port";

/// Words in the error of a connection, and the remedy. The first row that matches counts.
const REMEDIES: [(&str, &str); 13] = [
    (NO_TLS_TEXT, "use grpc:// instead of grpcs://"),
    ("UnknownIssuer", "pass the CA that signed the server's certificate: --ca FILE"),
    (
        "not valid for name",
        "use a host name from the server's certificate, or add this name to the certificate",
    ),
    (
        "NotValidForName",
        "use a host name from the server's certificate, or add this name to the certificate",
    ),
    ("certificate expired", "renew the server's certificate, or correct this machine's clock"),
    (
        "not valid yet",
        "correct the clock of this machine, or of the one that issued the certificate",
    ),
    ("CertificateRequired", "pass a client certificate: --cert FILE --key FILE"),
    ("CertificateExpired", "renew the client certificate (--cert)"),
    ("UnknownCA", "pass a client certificate signed by a CA that the server trusts (--cert)"),
    ("BadCertificate", "pass a client certificate signed by a CA that the server trusts (--cert)"),
    ("DecryptError", "pass a client certificate signed by a CA that the server trusts (--cert)"),
    ("dns error", "correct the host name, or use an IP address"),
    ("refused", "start the node, or correct the port (server.listen); check firewalls"),
];

/// The remedy for the text of a connection's error.
pub(crate) fn known_remedy(error: &str) -> Option<&'static str> {
    REMEDIES.iter().find(|(words, _)| error.contains(words)).map(|(_, remedy)| *remedy)
}

pub(crate) fn remedy(address: &str, status: &Status) -> Option<String> {
    // Only a failure of the connection has a source.
    if status.source().is_none() {
        let remedy = "run `ringforge login` with a valid invitation, or pass --token-file FILE";
        return (status.code() == Code::Unauthenticated).then(|| remedy.to_owned());
    }
    let authority = address.strip_prefix("grpc://").unwrap_or(address);
    let doctor = format!("`ringforge doctor --node {address}` finds the cause");
    Some(match known_remedy(&status_text(status)) {
        Some(remedy) => remedy.to_owned(),
        None if authority.contains("://") => doctor,
        None => format!("if the node has TLS, use grpcs://{authority}; otherwise {doctor}"),
    })
}
