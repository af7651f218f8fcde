//! Pages about actions whose runs disagree. They never name callers, because they may be served
//! without a login.

use crate::{
    StatusPages,
    action::read_action,
    page::{Page, PageRequest, PageResult},
    templates::template,
};
use base::{digest::parse_digest_text, text::query_value};
use cache::Access;
use net::auth::Permission;
use proto::node::{ListFindingsRequest, results_server::Results};
use reports::message_json::message_json;
use serde_json::json;
use server::services::results::ResultsService;

const LISTED_MAX: u32 = 200;
/// Tests whose logs are on the page. The others have links.
const TESTS_WITH_LOGS_MAX: usize = 10;
/// The largest log that is read, and the end of it that is shown.
const LOG_BYTES_MAX: u64 = 1 << 20;
const LOG_SHOWN_BYTES: usize = 16 << 10;

/// From `?instance=NAME&target=LABEL`. Misses are counted for one target only, which takes time.
fn list_request(request: &PageRequest) -> tonic::Request<ListFindingsRequest> {
    request.rpc(ListFindingsRequest {
        instance_name: query_value(&request.query, "instance"),
        target: request.parameter("target"),
        count: LISTED_MAX,
        count_misses: query_value(&request.query, "target").is_some(),
    })
}

pub(crate) async fn non_reproducible_page(
    pages: &StatusPages,
    request: &PageRequest,
) -> PageResult {
    let service = ResultsService { context: pages.context.clone() };
    let mut list = service.list_non_reproducible(list_request(request)).await?.into_inner();
    let versions = list.actions.iter_mut().flat_map(|one| [&mut one.earlier, &mut one.later]);
    versions
        .flatten()
        .flat_map(|one| &mut one.writer)
        .for_each(proto::node::ResultWriter::hide_callers);
    Page::view(template!("nonreproducible.html"), message_json(&list))
}

pub(crate) async fn flaky_page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let service = ResultsService { context: pages.context.clone() };
    let mut list = service.list_flaky_tests(list_request(request)).await?.into_inner();
    let runs = list.tests.iter_mut().flat_map(|one| [&mut one.last_pass, &mut one.last_failure]);
    runs.flatten()
        .flat_map(|one| &mut one.writer)
        .for_each(proto::node::ResultWriter::hide_callers);
    let mut view = message_json(&list);
    for (index, test) in list.tests.iter().enumerate().take(TESTS_WITH_LOGS_MAX) {
        if !request.caller.has_permission(Permission::Read, &test.instance_name) {
            continue;
        }
        let cas = pages.context.cache.cas(&test.instance_name, Access::Operator);
        let Some(action) = parse_digest_text(&test.action) else { continue };
        let (_, command) = read_action(pages, action).await;
        for (name, run) in [("last_pass", &test.last_pass), ("last_failure", &test.last_failure)] {
            let log = run.as_ref().and_then(|run| parse_digest_text(&run.log));
            let writer = run.as_ref().and_then(|run| run.writer.as_ref());
            let build = writer.map_or("", |writer| &writer.build);
            if let Some(log) = log.filter(|log| log.size() <= LOG_BYTES_MAX)
                && let Ok(log) = cas.read(log, LOG_BYTES_MAX).await
                && let Ok(secrets) = pages.context.builds.secrets(&test.instance_name, build).await
            {
                let end = secrets.with_commands(&command).mask_end(&log, LOG_SHOWN_BYTES);
                view["tests"][index][name]["log_end"] = json!(end);
            }
        }
    }
    Page::view(template!("flaky.html"), view)
}
