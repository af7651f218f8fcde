//! The overview page.

use crate::{
    metrics::LOOKUP_KINDS,
    status_page::{
        ClientAccess, NodeSnapshot, StatusPages, action_lists, builds, html::Html, pools, refusals,
        time_since, write_foot, write_head,
    },
};
use config::text::{format_count, format_duration, format_percent, format_size, retention_problem};
use net::auth::RecentClient;
use proto::node::BuildSummary;
use remote::BreakerState;

/// The latest builds are here, all others on a page of their own.
pub(crate) const BUILDS_LISTED_MAX: usize = 8;

pub(crate) fn overview_page(
    pages: &StatusPages,
    snapshot: &NodeSnapshot,
    latest_builds: &[BuildSummary],
) -> Html {
    let mut page = Html::default();
    write_head(&mut page, &format!("{} – ringforge", pages.node_id));
    page.raw("<main data-refresh><header><h1>").text(&pages.node_id).raw("</h1><p>ringforge ");
    page.text(env!("CARGO_PKG_VERSION"))
        .raw(", up ")
        .text(format_duration(time_since(pages.started)));
    page.raw(
        " · <a href=/metrics>metrics</a> · <a href=/debug/cores>cores</a> and \
              <a href=/debug/actions>actions</a> as JSON</p></header>",
    );
    write_tiles(&mut page, pages, snapshot);
    pages.access.write_bazelrc(&mut page, snapshot.counts.is_some());
    pages.rates.borrow().write(&mut page, &pages.requests);
    page.raw("<section><h2><a href=/builds>Builds</a></h2>");
    builds::write_builds(&mut page, latest_builds);
    page.raw("</section>");
    page.raw("<div class=pair>");
    write_cores(&mut page, snapshot, pages);
    write_store(&mut page, snapshot);
    page.raw("</div>");
    write_lookups(&mut page, pages);
    refusals::write_refusals(&mut page, &pages.requests);
    write_clients(&mut page, &pages.authenticator.recent_clients(), &pages.access);
    if let Some(queue) = &snapshot.queue {
        pools::write_pools(&mut page, queue);
    }
    write_actions(&mut page, snapshot);
    write_cluster(&mut page, pages);
    write_upstreams(&mut page, pages);
    page.raw("<section><details id=settings><summary>Settings</summary><pre>");
    page.text(&pages.settings).raw("</pre></details></section></main>");
    page.raw("<script src=/status.js></script>");
    write_foot(&mut page);
    page
}

/// The most important numbers.
fn write_tiles(page: &mut Html, pages: &StatusPages, snapshot: &NodeSnapshot) {
    page.raw("<dl class=tiles>");
    if let Some(counts) = &snapshot.counts {
        let all = &counts.schedule;
        page.fact("running", format_args!("{} of {}", all.executing, all.slots));
        page.fact("queued", format_count(all.queued as u64));
        if all.draining {
            page.fact("state", "draining");
        } else if all.paused {
            page.fact("state", "drained");
        }
    }
    let sum = |kind: usize| {
        let all = pages.requests.lookups.counts_by_instance();
        all.iter()
            .fold([0, 0], |sum, instance| [0, 1].map(|at| sum[at] + instance.counts[kind][at]))
    };
    let [found, absent] = sum(0);
    page.fact("action cache hits", format_percent(found, found + absent));
    let [found, absent] = sum(1);
    page.fact("blobs present", format_percent(found, found + absent));
    page.fact("store", format_percent(snapshot.store_space.used, snapshot.store_space.limit));
    page.fact("connections", format_count(snapshot.connections.iter().sum::<usize>() as u64));
    page.raw("</dl>");
}

fn write_cores(page: &mut Html, snapshot: &NodeSnapshot, pages: &StatusPages) {
    page.raw(
        "<section><h2>Cores</h2><div class=scroll><table><thead><tr><th scope=col>core</th>\
         <th scope=col class=bar>busy</th><th scope=col class=n>connections</th>\
         <th scope=col class=n><abbr title=\"requests queued for this core\">inbox</abbr></th>\
         <th scope=col class=n>\
         <abbr title=\"requests that this core is serving\">in flight</abbr></th>\
         <th scope=col class=\"n wide\">uploads</th><th scope=col class=\"n wide\">\
         <abbr title=\"requests that other cores forwarded to this shard\">forwarded</abbr></th>\
         <th scope=col class=\"n wide\">\
         <abbr title=\"reactor stalls of 50 ms or more\">stalls</abbr></th></tr></thead><tbody>",
    );
    for (core, answer) in snapshot.cores.iter().enumerate() {
        let share = snapshot.core_shares.get(core).copied().unwrap_or_default();
        let inbox =
            u16::try_from(core).ok().and_then(|core| pages.store.store().inbox_counts(core));
        let counts = &answer.counts;
        let received = counts.requests;
        let all = received.from_this_core + received.from_other_cores + received.from_other_threads;
        page.raw("<tr><th scope=row>").text(core);
        page.raw(if answer.answering { "" } else { " <span class=bad>late</span>" });
        page.raw("</th><td class=bar>").share_bar(share).raw(" ");
        page.text(format_args!("{:.0} %", share * 100.0)).raw("</td>");
        page.number(snapshot.connections.get(core).copied().unwrap_or_default());
        page.number(inbox.unwrap_or_default().len).number(counts.in_flight);
        page.wide_number(counts.uploads)
            .wide_number(format_percent(received.from_other_cores, all));
        page.wide_number(format_count(counts.stalls.count)).raw("</tr>");
    }
    page.raw("</tbody></table></div></section>");
}

fn write_store(page: &mut Html, snapshot: &NodeSnapshot) {
    let sum = |number: fn(&cache::CoreCounts) -> u64| {
        snapshot.cores.iter().map(|core| number(&core.counts)).sum::<u64>()
    };
    let room = &snapshot.store_space;
    page.raw("<section><h2>Store</h2><p>")
        .share_bar(room.used as f64 / room.limit as f64)
        .raw("</p>");
    page.raw("<dl class=facts>")
        .fact("used", format_size(room.used))
        .fact("limit", format_size(room.limit));
    page.fact("free on disk", format_size(room.free));
    page.fact("blobs", format_count(sum(|core| core.shard.blobs as u64)));
    page.fact("results", format_count(sum(|core| core.shard.results as u64)));
    let segments = format_count(sum(|core| core.shard.segments as u64));
    let taken = format_size(sum(|core| core.shard.segment_bytes));
    let (live, all) = (sum(|core| core.shard.live_bytes), sum(|core| core.shard.segment_bytes));
    page.fact("segments", format_args!("{segments} ({taken}, {} live)", format_percent(live, all)));
    let evicted = format_count(sum(|core| core.shard.evictions.blobs));
    let freed = format_size(sum(|core| core.shard.evictions.freed_bytes));
    page.fact("evicted blobs", format_args!("{evicted} ({freed})"));
    page.fact("refused writes", format_count(sum(|core| core.shard.refused_writes)));
    page.fact("found damaged", format_count(sum(|core| core.shard.damaged)));
    if let Some((retention, _)) = &room.retention {
        page.fact("retention of unused blobs", format_duration(retention.time));
    }
    page.raw(
        "</dl><p class=quiet>Small blobs are packed into segments; live bytes are still in use. ",
    );
    page.raw("When the store is full, the least recently used blobs are evicted.</p>");
    if let Some((retention, goal)) = &room.retention
        && retention.time < *goal
    {
        page.raw("<p class=bad>").text(retention_problem(retention, *goal)).raw("</p>");
    }
    page.raw("</section>");
}

fn write_lookups(page: &mut Html, pages: &StatusPages) {
    let counts = pages.requests.lookups.counts_by_instance();
    let has_lookups = |counts: &[[u64; 2]]| counts.iter().flatten().sum::<u64>() > 0;
    let counts: Vec<_> = counts.iter().filter(|row| has_lookups(&row.counts)).collect();
    page.raw(
        "<section><h2>Cache hits by instance</h2><p class=quiet>result: action cache lookups; ",
    );
    page.raw("presence: blob existence checks before an upload; blob: CAS ");
    page.raw("reads.</p>");
    if counts.is_empty() {
        page.raw("<p class=quiet>No lookups yet.</p></section>");
        return;
    }
    page.raw("<div class=scroll><table><thead><tr><th scope=col>instance</th>");
    for (_, kind) in LOOKUP_KINDS {
        page.raw("<th scope=col class=n>").raw(kind).raw("</th>");
    }
    page.raw("</tr></thead><tbody>");
    for row in counts {
        let name = if row.instance.is_empty() { "(no name)" } else { &row.instance };
        page.raw("<tr><th scope=row>").text(name).raw("</th>");
        for [found, absent] in row.counts {
            page.raw("<td class=n>").text(format_percent(found, found + absent));
            page.raw(" <span class=quiet>of ")
                .text(format_count(found + absent))
                .raw("</span></td>");
        }
        page.raw("</tr>");
    }
    page.raw("</tbody></table></div></section>");
}

fn write_actions(page: &mut Html, snapshot: &NodeSnapshot) {
    let Some(counts) = &snapshot.counts else {
        page.raw(
            "<section><h2>Actions</h2>\
             <p class=quiet>This node does not execute actions.</p></section>",
        );
        return;
    };
    let activity = &snapshot.activity;
    let running =
        (counts.schedule.executing + counts.schedule.forwarded).max(activity.running.len());
    action_lists::write_running(page, &activity.running, running);
    let queued = counts.schedule.queued.max(activity.waiting.len());
    action_lists::write_waiting(page, &activity.waiting, queued);
    if !activity.refused.is_empty() {
        action_lists::write_ended(page, "Recent refusals", &activity.refused);
    }
    if !activity.failed.is_empty() {
        action_lists::write_ended(page, "Recent failures", &activity.failed);
    }
    action_lists::write_ended(page, "Recent actions", &activity.recent);
    action_lists::write_legend(page);
}

fn write_cluster(page: &mut Html, pages: &StatusPages) {
    let Some(peering) = &pages.peering else { return };
    let snapshot = peering.peers().snapshot();
    page.raw(
        "<section><h2>Cluster</h2><div class=scroll><table><thead><tr><th scope=col>node</th>\
         <th scope=col class=wide>endpoint</th><th scope=col class=n>running</th>\
         <th scope=col class=n>queued</th><th scope=col class=\"n wide\">cache</th>\
         <th scope=col class=n>to replicate</th><th scope=col>state</th>\
         <th scope=col class=\"n wide\">last seen</th></tr></thead><tbody>",
    );
    let own = &snapshot.own;
    let peers = snapshot.peers.iter().map(|(name, peer)| {
        (&**name, peer.state.as_deref(), format_duration(peer.updated_at.elapsed()))
    });
    let all = [(&*own.node_id, Some(&**own), "this node".to_owned())].into_iter().chain(peers);
    for (name, state, heard) in all {
        page.raw("<tr><th scope=row>").text(name).raw("</th><td class=wide>");
        page.text(state.map_or("", |state| &state.endpoint)).raw("</td>");
        let of = state.cloned().unwrap_or_default();
        page.number(format_args!("{} of {}", of.running, of.slots)).number(of.queued);
        let cache = of.cache.unwrap_or_default();
        let (bytes, bytes_max) = (format_size(cache.bytes), format_size(cache.bytes_max));
        page.wide_number(format_args!("{bytes} of {bytes_max}")).number(cache.uncopied);
        page.cell(match state {
            None => "silent",
            Some(state) if state.stalled => "stalled",
            Some(state) if state.draining => "draining",
            Some(_) => "serving",
        });
        page.wide_number(heard).raw("</tr>");
    }
    page.raw("</tbody></table></div></section>");
}

fn write_upstreams(page: &mut Html, pages: &StatusPages) {
    if pages.upstreams.is_empty() {
        return;
    }
    page.raw(
        "<section><h2>Upstream</h2><div class=scroll><table><thead><tr><th scope=col>name</th>\
         <th scope=col><abbr title=\"closed: in use; open: paused after failures; half open: \
         probing\">breaker</abbr></th><th scope=col class=n>calls</th>\
         <th scope=col class=n>outages</th><th scope=col class=\"n wide\">received</th>\
         <th scope=col class=\"n wide\">sent</th><th scope=col class=n>backlog</th></tr></thead>\
         <tbody>",
    );
    for upstream in pages.upstreams.iter() {
        let health = upstream.guard.health();
        page.raw("<tr><th scope=row>").text(&upstream.name).raw("</th><td>");
        page.raw(match health.breaker_state {
            BreakerState::Closed => "<span class=good>closed</span>",
            BreakerState::HalfOpen => "<span class=bad>half open</span>",
            BreakerState::Open => "<span class=bad>open</span>",
        });
        page.raw(" <span class=quiet>for ")
            .text(format_duration(health.breaker_for))
            .raw("</span></td>");
        page.number(format_count(health.calls)).number(format_count(health.outages));
        page.wide_number(format_size(health.bytes_in)).wide_number(format_size(health.bytes_out));
        let backlog = upstream.backlog.as_ref().map_or(0, |backlog| {
            let backlog = backlog.status();
            backlog.blobs as u64 + backlog.action_results as u64
        });
        page.number(format_count(backlog)).raw("</tr>");
    }
    page.raw("</tbody></table></div></section>");
}

const CLIENTS_LISTED_MAX: usize = 12;

pub(crate) fn write_clients(page: &mut Html, clients: &[RecentClient], access: &ClientAccess) {
    page.raw("<section><h2>Clients <span class=count>").text(clients.len()).raw("</span></h2>");
    if clients.is_empty() {
        page.raw("<p class=quiet>No client has connected yet. To find out why, run <code>");
        page.text(access.doctor_command()).raw("</code> on the client's machine.</p></section>");
        return;
    }
    page.raw(
        "<div class=scroll><table><thead><tr><th scope=col>program</th><th scope=col>address</th>\
         <th scope=col class=\"n wide\">connections</th><th scope=col class=n>calls</th>\
         <th scope=col class=n>last call</th></tr></thead><tbody>",
    );
    for client in clients.iter().take(CLIENTS_LISTED_MAX) {
        let program = if client.program.is_empty() { "(no name)" } else { &client.program };
        page.raw("<tr><th scope=row>").text(program).raw("</th>");
        match client.client_ip {
            Some(from) => page.raw("<td>").text(from).raw("</td>"),
            None => page.cell("Unix socket"),
        };
        page.wide_number(format_count(client.connections)).number(format_count(client.calls));
        page.number(format_args!("{} ago", format_duration(client.since_last_call))).raw("</tr>");
    }
    page.raw("</tbody></table></div>");
    if let Some(more) = clients.len().checked_sub(CLIENTS_LISTED_MAX).filter(|more| *more > 0) {
        page.raw("<p class=quiet>").text(format_count(more as u64)).raw(" more.</p>");
    }
    page.raw("</section>");
}
