//! What a node tells `ringforge doctor` about its settings and its certificate.

use crate::joined::{Machines, admission::COMMON_SETTINGS};
use config::NodeSettings;
use net::{
    auth::Authenticator,
    tls::issuer::{PrivateCa, ca_key_beside, is_from_init},
};
use proto::node::NodeFacts;
use protocol::pem_files::{certificate_expiry, read_chain};
use std::time::SystemTime;

/// Common settings that are secret, are compared in another way, or may differ by a node's role.
const UNCOMPARED_SETTINGS: [&str; 6] = [
    "auth.grants",
    "cluster.keys",
    "cluster.secret",
    "cluster.share",
    "server.pages",
    "store.lease",
];
const DAY_SECONDS: u64 = 24 * 60 * 60;

/// Reads the files of the certificate, and so blocks.
pub fn node_facts(settings: &NodeSettings, authenticator: &Authenticator) -> NodeFacts {
    let compared = COMMON_SETTINGS.into_iter().filter(|name| !UNCOMPARED_SETTINGS.contains(name));
    let (chain, now) = (settings.tls.as_ref().map(|tls| &tls.certificate), SystemTime::now());
    let days = |chain| {
        let expiry = certificate_expiry(chain, now).unwrap_or(now);
        expiry.duration_since(now).unwrap_or_default().as_secs() / DAY_SECONDS
    };
    NodeFacts {
        settings: compared.filter_map(|it| Some((it.into(), settings.yaml_value(it)?))).collect(),
        grants: authenticator.grants().iter().map(|grant| grant.text().to_owned()).collect(),
        certificate_days: chain.map(|chain| days(chain)),
        is_from_init: chain.is_some_and(|it| read_chain(it).is_ok_and(|it| is_from_init(&it))),
        has_ca_key: chain.is_some_and(|it| PrivateCa::open(it, &ca_key_beside(it), now).is_ok()),
        is_joined: Machines::of(settings).is_some(),
        ..NodeFacts::default()
    }
}
