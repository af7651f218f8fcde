//! The paths of all pages, and who may see each.

use crate::{
    StatusPages, action, build, directory, download, explain, findings, json, overview,
    page::{Page, PageRequest, PageResult},
    setup, unused_inputs,
};
use base::text::decode_percent;
use futures_util::future::LocalBoxFuture;

/// Who may see a page if the pages have a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Also before the login.
    Anyone,
    /// Callers that may read some instance. The page must hide the other instances.
    Readers,
    /// For pages about the whole node.
    Admins,
}

pub(crate) struct Route {
    /// `*` matches one segment, and a final `**` the rest. They become the request's arguments.
    pattern: &'static str,
    pub audience: Audience,
    pub page: for<'a> fn(&'a StatusPages, &'a PageRequest) -> LocalBoxFuture<'a, PageResult>,
}

macro_rules! route {
    ($pattern:literal, $audience:ident, $page:path) => {
        Route {
            pattern: $pattern,
            audience: Audience::$audience,
            page: |pages, request| Box::pin($page(pages, request)),
        }
    };
}

const ROUTES: &[Route] = &[
    route!("/", Readers, overview::page),
    route!("/action/**", Readers, action::page),
    route!("/blob/**", Readers, download::blob),
    route!("/build/*", Readers, build::summary::page),
    route!("/build/*/compare", Readers, build::compare::page),
    route!("/build/*/console", Readers, build::console::page),
    route!("/build/*/console.log", Readers, build::console::download),
    route!("/build/*/coverage", Readers, build::coverage::page),
    route!("/build/*/executions", Readers, build::executions::page),
    route!("/build/*/explain", Readers, explain::page),
    route!("/build/*/file/**", Readers, build::files::download),
    route!("/build/*/target", Readers, build::targets::page),
    route!("/build/*/targets", Readers, build::targets::list_page),
    route!("/builds", Readers, build::list::page),
    route!("/debug/actions", Admins, json::actions),
    route!("/debug/cores", Admins, json::cores),
    route!("/directory/**", Readers, directory::page),
    route!("/history", Readers, build::history::page),
    route!("/flaky", Readers, findings::flaky_page),
    route!("/nonreproducible", Readers, findings::non_reproducible_page),
    route!("/setup", Readers, setup::page),
    route!("/setup/ca.pem", Anyone, setup::ca_certificate),
    route!("/status.css", Anyone, style),
    route!("/status.js", Anyone, script),
    route!("/tests", Readers, build::test_grid::page),
    route!("/tree/**", Readers, directory::tree_page),
    route!("/trends", Readers, build::trends::page),
    route!("/unused-inputs", Readers, unused_inputs::page),
    route!("/usage", Readers, build::usage::page),
];

/// The route for a path, and the decoded segments that its wildcards match.
pub(crate) fn find_route(path: &str) -> Option<(&'static Route, Vec<String>)> {
    ROUTES.iter().find_map(|route| Some((route, match_path(route.pattern, path)?)))
}

fn match_path(pattern: &str, path: &str) -> Option<Vec<String>> {
    let mut segments = path.splitn(pattern.split('/').count(), '/');
    let mut arguments = Vec::new();
    for expected in pattern.split('/') {
        let segment = segments.next()?;
        if expected == "**" || (expected == "*" && !segment.contains('/')) {
            arguments.push(String::from_utf8_lossy(&decode_percent(segment)).into_owned());
        } else if expected != segment {
            return None;
        }
    }
    Some(arguments)
}

async fn style(_: &StatusPages, _: &PageRequest) -> PageResult {
    Ok(Page::Asset { content_type: "text/css; charset=utf-8", text: include_str!("status.css") })
}

async fn script(_: &StatusPages, _: &PageRequest) -> PageResult {
    let content_type = "text/javascript; charset=utf-8";
    Ok(Page::Asset { content_type, text: include_str!("status.js") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_segments() {
        for (pattern, path, arguments) in [
            ("/", "/", Some(&[][..])),
            ("/", "/a", None),
            ("/builds", "/builds/", None),
            ("/build/*", "/build/a%2Fb", Some(&["a/b"])),
            ("/build/*", "/build/a/log", None),
            ("/build/*/log", "/build/a/log", Some(&["a"])),
            ("/build/*/log", "/build/a", None),
            ("/tree/**", "/tree/blake3/ab/1", Some(&["blake3/ab/1"])),
        ] {
            let arguments = arguments.map(|all| all.iter().map(ToString::to_string).collect());
            assert_eq!(match_path(pattern, path), arguments, "{pattern} {path}");
        }
    }
}
