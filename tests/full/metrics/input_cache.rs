//! The metrics of input directories: how many files were staged, and how many directories were
//! reused.

use crate::metrics::Fixture;
use ringforge_tests::{
    action::{InputTree, Job},
    require_root,
};

const SERIES: [&str; 6] = [
    "ringforge_inputs_linked_total",
    "ringforge_trees_bound_total",
    "ringforge_trees_laid_out_total",
    "ringforge_trees_reused_total",
    "ringforge_trees",
    "ringforge_trees_entries",
];

/// Eleven directories with a hundred files each; one of them can have one more.
fn library(extra_file: Option<&str>) -> InputTree {
    (0..11).fold(InputTree::new(), |library, at| {
        let files = (0..100).fold(InputTree::new(), |files, n| {
            files.file(&format!("f{n}"), format!("{at} {n}").into_bytes())
        });
        let files = extra_file
            .filter(|_| at == 3)
            .map_or(files.clone(), |text| files.file("further", text.as_bytes().to_vec()));
        library.directory(&format!("d{at}"), files)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_second_action_with_the_same_inputs_stages_nothing() {
    require_root!();
    let fixture = Fixture::start(&[]).await;
    let table = [
        // extra file, values of SERIES
        (None, [1100.0, 1.0, 1.0, 0.0, 1.0, 1112.0]),
        (None, [1100.0, 2.0, 1.0, 1.0, 1.0, 1112.0]),
        (Some("1"), [1101.0, 3.0, 1.0, 2.0, 1.0, 1112.0]),
        (Some("2"), [1102.0, 4.0, 1.0, 3.0, 1.0, 1112.0]),
    ];
    for (extra_file, expected) in table {
        let inputs = InputTree::new().directory("library", library(extra_file));
        let job = Job::shell("cat library/d3/f7; find . -type f | wc -l").inputs(inputs);
        let count = 1100 + usize::from(extra_file.is_some());
        assert_eq!(fixture.client.stdout(&job).await, format!("3 7{count}\n"));
        let page = fixture.node.metrics();
        assert_eq!(SERIES.map(|name| page.value(name).unwrap()), expected, "{extra_file:?}");
        let space = ["ringforge_trees_memory_bytes", "ringforge_trees_disk_bytes"];
        let space: f64 = space.iter().map(|name| page.value(name).unwrap()).sum();
        assert!((4e6..6e6).contains(&space), "{space}");
    }
}
