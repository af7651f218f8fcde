//! The section of the overview that shows the pools of the cluster, and why actions wait.

use crate::status_page::html::Html;
use config::text::format_duration;
use proto::node::QueueSummary;
use std::time::Duration;

pub(super) fn write_pools(page: &mut Html, queue: &QueueSummary) {
    let wait = |millis| format_duration(Duration::from_millis(millis));
    page.raw(
        "<section><h2>Pools</h2><div class=scroll><table><thead><tr><th scope=col>pool</th>\
         <th scope=col class=n>nodes</th><th scope=col class=n>running</th>\
         <th scope=col class=n>queued</th><th scope=col class=n>longest wait</th></tr></thead>\
         <tbody>",
    );
    for pool in &queue.pools {
        page.raw("<tr><th scope=row>").text(&pool.name).raw("</th>").number(pool.nodes);
        page.number(format_args!("{} of {}", pool.running, pool.slots)).number(pool.queued);
        page.number(if pool.queued > 0 { wait(pool.wait_millis) } else { String::new() });
        page.raw("</tr>");
    }
    page.raw("</tbody></table></div>");
    for waiting in &queue.waiting {
        page.raw("<p>").text(waiting.count).raw(" queued in ").text(&waiting.pool);
        if !waiting.platform.is_empty() {
            page.raw(" with <code>").text(&waiting.platform).raw("</code>");
        }
        page.raw(" for up to ").text(wait(waiting.wait_millis)).raw(": ");
        page.text(&waiting.reason).raw(".</p>");
    }
    page.raw("</section>");
}
