//! The kernel reads from an EROFS diff layer what was encoded, also at the limits of the format.
#![expect(clippy::unwrap_used, reason = "a helper that fails, fails its test")]

use super::support::{SandboxFixture, overlay_kinds};
use sandbox::{ActionOverlay, ImageNode, LayerImage, LowerLayers, OVERLAY_ROOT};
use std::{
    collections::BTreeSet,
    fs,
    os::{
        fd::{AsFd, AsRawFd},
        unix::fs::MetadataExt,
    },
    path::{Path, PathBuf},
};

/// `None` where diff layers can't be images.
fn fixture_with_images() -> Option<SandboxFixture> {
    let Some(support) = overlay_kinds().iter().find(|support| support.erofs) else {
        println!("SKIPPED: this kernel mounts no EROFS layers, which need root and Linux 6.12");
        return None;
    };
    let mut fixture = SandboxFixture::new();
    fixture.share_inputs_by(*support);
    Some(fixture)
}

/// An overlay, and the path of the action's root in it.
fn mount(
    fixture: &SandboxFixture,
    encode: impl FnOnce(&mut LayerImage) -> ImageNode,
) -> (ActionOverlay, PathBuf) {
    let overlay = fixture.shared_inputs.as_ref().unwrap().mount_image(encode);
    let root = format!("/proc/self/fd/{}/{OVERLAY_ROOT}", overlay.as_fd().as_raw_fd());
    (overlay, root.into())
}

fn list(directory: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn text(length: usize) -> String {
    (0..length).map(|at| char::from(b'a' + ((at + length) % 23) as u8)).collect()
}

#[test]
fn files_and_symlinks_of_any_length_are_read_back() {
    let Some(fixture) = fixture_with_images() else { return };
    let lengths = [0, 1, 31, 32, 33, 4031, 4032, 4033, 4095, 4096, 4097, 8128, 8129, 8192, 65_536];
    let names = lengths.map(|length| (length, format!("file{length}"), format!("link{length}")));
    let has_link = |length| (1..4096).contains(&length);
    let (_overlay, root) = mount(&fixture, |image| {
        let mut entries = Vec::new();
        for (length, file, link) in &names {
            entries.push((&**file, image.add_file(0o755, text(*length).as_bytes())));
            entries.extend(has_link(*length).then(|| (&**link, image.add_symlink(&text(*length)))));
        }
        image.add_directory(&LowerLayers::Merged, entries)
    });
    for (length, file, link) in names {
        let (file, expected) = (root.join(file), text(length));
        let found = file.metadata().unwrap();
        let attributes = (found.mode(), found.uid(), found.gid(), found.nlink(), found.mtime());
        assert_eq!(attributes, (0o100_755, fixture.spec.uid, fixture.spec.gid, 1, 1000));
        assert_eq!(fs::read_to_string(&file).unwrap(), expected);
        let target = fs::read_link(root.join(link)).ok();
        assert_eq!(target, has_link(length).then(|| expected.clone().into()));
        // This copies the file to the upper layer.
        fs::File::options().write(true).open(&file).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), expected);
    }
}

#[test]
fn directories_of_any_size_list_and_find_their_entries() {
    let Some(fixture) = fixture_with_images() else { return };
    // Some names come before `.`, between the dots, or have bytes above 127.
    let name = |n: usize, length: usize| {
        format!("{}{n:0length$}", ["+", ".-", "..", "a", "é", " "][n % 6])
    };
    // With the dots, the names of the first sizes end at every position around a full block.
    let sizes = (200..250).map(|last| (15, 240, last)).chain([(3000, 1, 1), (100, 253, 253)]);
    for (count, length, last) in sizes {
        let names = (0..count).map(|n| name(n, length)).chain([name(count, last)]);
        let names: BTreeSet<_> = names.collect();
        let (_overlay, root) = mount(&fixture, |image| {
            let files = names.iter().map(|name| (&**name, image.add_file(0o644, name.as_bytes())));
            let files = files.collect();
            let directory = image.add_directory(&LowerLayers::Merged, files);
            image.add_directory(&LowerLayers::Merged, vec![("many", directory)])
        });
        assert_eq!(list(&root.join("many")), names);
        for name in names {
            assert_eq!(fs::read_to_string(root.join("many").join(&name)).unwrap(), name);
        }
    }
}

#[test]
fn marks_select_what_lower_layers_show() {
    let Some(fixture) = fixture_with_images() else { return };
    let stored = fs::read(fixture.stored_input()).unwrap();
    let (_overlay, root) = mount(&fixture, |image| {
        let hidden = image.add_directory(&LowerLayers::Hidden, Vec::new());
        let tree = vec![("inner", hidden), ("other", image.add_whiteout())];
        let entries = vec![
            ("tree", image.add_directory(&LowerLayers::Merged, tree)),
            ("probe", image.add_whiteout()),
            ("stub", image.add_stub(0o644, stored.len() as u64, "/input")),
        ];
        image.add_directory(&LowerLayers::Redirected("/cached/root".to_owned()), entries)
    });
    let listed = ["", "tree", "tree/inner"].map(|path| Vec::from_iter(list(&root.join(path))));
    assert_eq!(listed, [vec!["input", "stub", "tree"], vec!["inner", "input"], vec![]]);
    assert_eq!(fs::read(root.join("stub")).unwrap(), stored);
}

#[test]
fn each_overlay_has_its_own_layer_across_image_files() {
    let Some(fixture) = fixture_with_images() else { return };
    for number in 0..1100 {
        let content = format!("{number} {}", text(number % 3 * 3000));
        let (_overlay, root) = mount(&fixture, |image| {
            let file = image.add_file(0o644, content.as_bytes());
            image.add_directory(&LowerLayers::Merged, vec![("file", file)])
        });
        assert_eq!(fs::read_to_string(root.join("file")).unwrap(), content);
        assert_eq!(root.join("file").metadata().unwrap().dev(), root.metadata().unwrap().dev());
    }
}
