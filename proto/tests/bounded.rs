//! Messages are decoded only if their memory is in proportion to their size.

use prost::{Message, Name};
use proto::{
    bounded::{BoundedDecodeError, decode, measure},
    reapi::{
        ActionResult, Command, Digest, Directory, DirectoryNode, ExecuteResponse, FileNode,
        SpliceBlobRequest, SymlinkNode, Tree, UpdateActionResultRequest,
    },
};

/// `content` as a field of a message, which is a field of another one, and so on.
fn nested(numbers: &[u32], content: Vec<u8>) -> Vec<u8> {
    numbers.iter().rev().fold(content, |content, number| {
        let mut field = Vec::new();
        prost::encoding::bytes::encode(*number, &content, &mut field);
        field
    })
}

/// 4 MB of empty elements of the last field in `path`.
fn empty_elements(path: &[u32]) -> Vec<u8> {
    let (last, parents) = path.split_last().expect("a field");
    nested(parents, nested(&[*last], Vec::new()).repeat(2_000_000))
}

fn is_refused<M: Message + Name + Default>(encoded: &[u8]) -> bool {
    matches!(decode::<M>(encoded), Err(BoundedDecodeError::TooManyElements { .. }))
}

#[test]
fn empty_elements_are_refused_at_any_depth() {
    assert!(is_refused::<ActionResult>(&empty_elements(&[2])));
    assert!(is_refused::<UpdateActionResultRequest>(&empty_elements(&[3, 3])));
    assert!(is_refused::<UpdateActionResultRequest>(&empty_elements(&[3, 2, 7, 1])));
    assert!(is_refused::<Tree>(&empty_elements(&[2])));
    assert!(is_refused::<Tree>(&empty_elements(&[1, 1, 6, 1])));
    assert!(is_refused::<Command>(&empty_elements(&[5, 1])));
    assert!(is_refused::<SpliceBlobRequest>(&empty_elements(&[3])));
    assert!(is_refused::<ExecuteResponse>(&empty_elements(&[4])), "a map");
    let behind_a_group = [&b"\x7b\x7c"[..], &empty_elements(&[2])].concat();
    assert!(is_refused::<ActionResult>(&behind_a_group));
    let one_element_each = nested(&[2, 1], Vec::new()).repeat(100_000);
    assert!(is_refused::<Tree>(&one_element_each));
}

#[test]
fn dense_valid_messages_are_decoded() {
    let digest = Some(Digest { hash: "0".repeat(64), size_bytes: 1 });
    let name = || "a".to_owned();
    let link = Directory {
        files: vec![FileNode { name: name(), digest: digest.clone(), ..Default::default() }],
        directories: vec![DirectoryNode { name: name(), digest }],
        ..Default::default()
    };
    let symlink = SymlinkNode { name: "name".into(), target: "../a".into(), ..Default::default() };
    let root = Directory { symlinks: vec![symlink; 100_000], ..Default::default() };
    let tree = Tree { root: Some(root), children: vec![link; 100_000] };
    assert!(decode::<Tree>(&*tree.encode_to_vec()).expect("a tree") == tree);
    let command = Command { arguments: vec![name(); 500_000], ..Default::default() };
    assert!(decode::<Command>(&*command.encode_to_vec()).expect("a command") == command);
}

#[test]
fn fields_are_counted_up_to_the_first_malformed_one() {
    for (encoded, fields, elements) in [
        (&b""[..], 0, 0),
        (b"\x0a\x00\x1a\x00", 2, 2),
        (b"\x2a\x04\x0a\x00\x0a\x00", 1, 2),
        (b"\x78\x01\x79\0\0\0\0\0\0\0\0\x7d\0\0\0\0", 3, 0),
        (b"\x0a\x05\x00", 1, 0),
        (b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", 1, 0),
        (b"\x0f", 0, 0),
    ] {
        let size = measure::<Directory>(encoded);
        assert_eq!((size.fields, size.elements), (fields, elements), "{encoded:?}");
    }
}
