//! Checks whether a farm would survive a power cut, the loss of each machine or zone and the next
//! 90 days, and whether its nodes have the same grants and settings.

use crate::doctor::{findings::Findings, pods};
use proto::node::{CheckResponse, NodeFacts, NodeRole, ViewResponse};
use std::collections::{BTreeMap, BTreeSet};

/// A certificate from `ringforge init` is renewed well before this.
const OWN_CERTIFICATE_DAYS_MIN: u64 = 90;
/// Public CAs issue certificates for less than the 90 days.
const OTHER_CERTIFICATE_DAYS_MIN: u64 = 30;

pub(super) type Nodes<'a> = BTreeMap<&'a str, &'a NodeFacts>;

pub(super) fn report(findings: &mut Findings, view: &ViewResponse, check: &CheckResponse) {
    let Some(own) = &check.facts else { return };
    let peers = check.peers.iter().filter_map(|it| Some((&*it.node_id, it.facts.as_ref()?)));
    let nodes: Nodes<'_> = peers.chain([(&*view.node_id, own)]).collect();
    pods::report(findings, &nodes);
    report_settings(findings, &nodes);
    report_zones(findings, view);
    report_certificates(findings, &nodes);
    if !view.decommissioned.is_empty() {
        let text = format!("decommissioned, but running: {}", view.decommissioned.join(", "));
        findings.warning("survival", text, "stop each, or restart it so that it holds replicas");
    } else if own.is_joined {
        report_machines(findings, view, &nodes);
    }
}

fn names(nodes: &Nodes<'_>, is_selected: impl Fn(&NodeFacts) -> bool) -> String {
    let selected = nodes.iter().filter(|(_, facts)| is_selected(facts)).map(|(name, _)| *name);
    selected.collect::<Vec<_>>().join(", ")
}

fn report_settings(findings: &mut Findings, nodes: &Nodes<'_>) {
    let errors: BTreeSet<&String> = nodes.values().map(|facts| &facts.reload_error).collect();
    for error in errors.into_iter().filter(|error| !error.is_empty()) {
        let refusing = names(nodes, |facts| facts.reload_error == *error);
        let text = format!("{refusing} refused the new configuration: {error}");
        findings.error("settings", text, "correct it: no change applies, and a restart may fail");
    }
    let grants: BTreeSet<&String> = nodes.values().flat_map(|facts| &facts.grants).collect();
    for grant in grants {
        let lacking = names(nodes, |facts| !facts.grants.contains(grant));
        if !lacking.is_empty() {
            let having = names(nodes, |facts| facts.grants.contains(grant));
            let text = format!("the grant {grant:?} applies on {having}, but not on {lacking}");
            findings.warning("grants", text, "make auth.grants the same on all nodes");
        }
    }
    let mut values: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
    for (key, value) in nodes.values().flat_map(|facts| &facts.settings) {
        values.entry(key).or_default().insert(value);
    }
    for (key, values) in values.into_iter().filter(|(_, values)| values.len() > 1) {
        let having = |value| names(nodes, |facts| facts.settings.get(key) == Some(value));
        let values: Vec<_> =
            values.into_iter().map(|it| format!("{it} on {}", having(it))).collect();
        let text = format!("{key} is {}", values.join("; "));
        findings.warning("settings", text, "give it the same value on all nodes");
    }
}

fn report_zones(findings: &mut Findings, view: &ViewResponse) {
    let mut zones: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for state in view.members.iter().filter_map(|member| member.state.as_ref()) {
        if let Some(cache) = &state.cache {
            zones.entry(&cache.zone).or_default().push(&state.node_id);
        }
    }
    let total: usize = zones.values().map(Vec::len).sum();
    if total < 2 || zones.keys().all(|zone| zone.is_empty()) {
        return;
    }
    if let Some(names) = zones.get("") {
        let text = format!("some storage nodes have no zone: {}", names.join(", "));
        return findings.warning("zones", text, "set cluster.zone on all storage nodes");
    }
    let list = zones.iter().map(|(zone, names)| format!("{zone} has {}", names.join(", ")));
    let list = list.collect::<Vec<_>>().join("; ");
    let Some((zone, _)) = zones.iter().find(|(_, names)| 2 * names.len() > total) else {
        return findings.ok("zones", list);
    };
    let loss = if zones.len() == 1 { "loses all replicas" } else { "makes the others unready" };
    let remedy = "spread the storage nodes evenly over three zones";
    findings.warning("zones", format!("{list}; the loss of {zone} {loss}"), remedy);
}

fn report_certificates(findings: &mut Findings, nodes: &Nodes<'_>) {
    let Some(days) = nodes.values().filter_map(|facts| facts.certificate_days).min() else {
        return;
    };
    let expiring = names(nodes, |facts| {
        let days_min =
            if facts.is_from_init { OWN_CERTIFICATE_DAYS_MIN } else { OTHER_CERTIFICATE_DAYS_MIN };
        facts.certificate_days.is_some_and(|days| days < days_min)
    });
    let text = format!("the first certificate expires in {days} days");
    if expiring.is_empty() {
        return findings.ok("expiry", text);
    }
    let remedy = "run `ringforge renew` there, or get a new certificate from your own CA";
    findings.warning("expiry", format!("{text}; it has not been renewed on {expiring}"), remedy);
}

fn report_machines(findings: &mut Findings, view: &ViewResponse, nodes: &Nodes<'_>) {
    let states = view.members.iter().filter_map(|member| member.state.as_ref());
    let storage: Vec<&str> =
        states.filter(|it| it.cache.is_some()).map(|it| &*it.node_id).collect();
    let holders = names(nodes, |facts| facts.has_ca_key);
    let holder_count = nodes.values().filter(|facts| facts.has_ca_key).count();
    // A large cluster is not checked whole.
    let has_seen_all = storage.iter().all(|name| nodes.contains_key(name));
    let states = view.members.iter().filter_map(|member| member.state.as_ref());
    for state in states.filter(|it| matches!(it.role(), NodeRole::Executor | NodeRole::Frontend)) {
        if nodes.get(&*state.node_id).is_some_and(|facts| facts.has_ca_key) && holder_count > 1 {
            let text = format!("{} has the CA's key, but is no storage node", state.node_id);
            findings.warning("survival", text, "delete its ca.key");
        }
    }
    if !view.missing_machines.is_empty() {
        let text = format!(
            "without {}, `revoke` fails, and after a power cut the cluster may accept no token",
            view.missing_machines.join(", ")
        );
        findings.warning("survival", text, "start each, or run `ringforge decommission NAME`");
    } else if has_seen_all && holder_count < storage.len().min(2) {
        let holders =
            if holder_count == 0 { "no node".to_owned() } else { format!("only {holders}") };
        let text = format!("{holders} can admit machines and renew certificates");
        let remedy = "put ca.key beside the certificate of a storage node; the others copy it, if \
                      they can write to that directory";
        findings.warning("survival", text, remedy);
    } else if let [only] = storage[..] {
        let text =
            format!("it survives a power cut, but not the loss of {only}, its one storage node");
        findings.ok("survival", text);
    } else if holder_count > 1 {
        let text = "it survives a power cut, and the loss of any one machine";
        findings.ok("survival", format!("{text}; the CA's key is on {holders}"));
    }
}
