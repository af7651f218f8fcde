//! [`EncodedTree`]: a Tree whose children can be found by their digests.

use crate::reapi::{Directory, Tree};
use bytes::Bytes;
use prost::{Message, Name};

/// A [`Tree`] with its children as they were received. Encoding one again would drop unknown
/// fields, and so change its digest.
#[derive(Clone, Message)]
pub struct EncodedTree {
    #[prost(message, optional, tag = "1")]
    pub root: Option<Directory>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub children: Vec<Bytes>,
}

/// With this name, [`crate::bounded`] also limits the memory of the decoded children.
impl Name for EncodedTree {
    const NAME: &str = Tree::NAME;
    const PACKAGE: &str = Tree::PACKAGE;
}

impl EncodedTree {
    /// The valid children, each with its digest.
    pub fn directories<D>(
        &self,
        hash: impl Fn(&[u8]) -> D,
    ) -> impl Iterator<Item = (D, Directory)> {
        self.children
            .iter()
            .filter_map(move |one| Some((hash(one), Directory::decode(&**one).ok()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_with_an_unknown_field_keeps_its_digest() {
        let child = [15 << 3, 1];
        let tree: EncodedTree = crate::bounded::decode(&*[[18, 2], child].concat()).unwrap();
        assert!(tree.directories(<[u8]>::to_vec).eq([(child.to_vec(), Directory::default())]));
        assert!(crate::bounded::decode::<EncodedTree>(&*[18, 0].repeat(1 << 20)).is_err());
    }
}
