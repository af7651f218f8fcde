//! Decides where an action sees its input root: at the default path, at another, or as `/`.
//!
//! REAPI has no field for this. Any client can set the platform property `input-root`. BuildStream
//! sets none, and relies on workers that always use `/`, so its actions are recognized by their
//! form (`_sandboxreapi.py` in its source):
//!
//! 1. The platform has `OSFamily` and `ISA`, and no image.
//! 2. The input root has the directories `dev`, `proc` and `tmp`.
//! 3. The command asks for `DIRECTORY_ONLY`, or the root has the node property `SubtreeReadOnly`,
//!    or `proc` is empty.
//!
//! The decision depends only on what the action's digest covers, never on request metadata.
//! Otherwise one entry of the action cache would stand for two different executions.

use crate::{ExecError, output_spec::OutputSpec, platform_properties::property_value};
use base::settings::platform_names::{
    IMAGE_PROPERTY, INPUT_ROOT_PROPERTY, ISA_PROPERTIES, OS_FAMILY_PROPERTY,
};
use proto::reapi::{Directory, Platform, command::OutputDirectoryFormat};
use sandbox::{EXEC_ROOT, EXEC_ROOT_LINK, ROOT_MOUNT_POINTS};
use std::path::{Path, PathBuf};

/// Directories of the sandbox that can't hold an input root.
const RESERVED_DIRECTORIES: [&str; 5] = ["/dev", "/proc", "/sys", EXEC_ROOT, EXEC_ROOT_LINK];
/// The limits of that path, and of a name in it.
const PATH_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 255;

/// The node property by which BuildStream makes the root read-only. It then declares exactly the
/// writable directories as outputs.
const READ_ONLY_PROPERTY: &str = "SubtreeReadOnly";

/// An input root that becomes `/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FilesystemRoot {
    /// `None` if the action may write everywhere.
    pub(crate) writable_directories: Option<Vec<String>>,
}

/// What a platform says about the place of the input root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RootPlacement {
    ExecRoot,
    Path(PathBuf),
    Root,
    /// The input root decides.
    RootIfBuildStream,
}

impl RootPlacement {
    /// # Errors
    /// `Invalid` for a path that is not plain or is reserved, and for `/` together with an image.
    pub(crate) fn of(platform: Option<&Platform>) -> Result<Self, ExecError> {
        let has = |name| property_value(platform, name).is_some();
        let invalid = |why: &str| {
            Err(ExecError::Invalid(format!("platform property {INPUT_ROOT_PROPERTY:?} {why}")))
        };
        match property_value(platform, INPUT_ROOT_PROPERTY) {
            Some("/") if has(IMAGE_PROPERTY) => invalid("can't be / with a container image"),
            Some("/") => Ok(Self::Root),
            None if has(OS_FAMILY_PROPERTY) && has(ISA_PROPERTIES[0]) && !has(IMAGE_PROPERTY) => {
                Ok(Self::RootIfBuildStream)
            }
            None => Ok(Self::ExecRoot),
            Some(path) => {
                let is_name = |name: &str| {
                    !matches!(name, "" | "." | "..")
                        && name.len() <= NAME_BYTES_MAX
                        && !name.contains('\0')
                };
                let names = path.strip_suffix('/').unwrap_or(path).strip_prefix('/');
                let is_plain =
                    |names: &&str| names.len() < PATH_BYTES_MAX && names.split('/').all(is_name);
                let Some(names) = names.filter(is_plain) else {
                    return invalid("is not an absolute path of up to 1024 bytes without . and ..");
                };
                let path = Path::new("/").join(names);
                match RESERVED_DIRECTORIES.into_iter().find(|top| path.starts_with(top)) {
                    _ if path == Path::new(EXEC_ROOT) => Ok(Self::ExecRoot),
                    Some(top) if path != Path::new(EXEC_ROOT_LINK) => {
                        invalid(&format!("can't be in {top}, which the sandbox mounts"))
                    }
                    _ => Ok(Self::Path(path)),
                }
            }
        }
    }

    /// Returns `None` if the input root does not become `/`.
    ///
    /// # Errors
    /// `Invalid` if the root lacks a mount point, or a mount would cover the working directory or
    /// an output.
    pub(crate) fn resolve(
        &self,
        root: &Directory,
        working_directory: &str,
        outputs: &OutputSpec,
    ) -> Result<Option<FilesystemRoot>, ExecError> {
        let directory = |name: &str| root.directories.iter().find(|node| node.name == name);
        let missing = ROOT_MOUNT_POINTS.into_iter().find(|name| directory(name).is_none());
        let mut properties = root.node_properties.iter().flat_map(|all| &all.properties);
        let is_read_only =
            properties.any(|one| one.name == READ_ONLY_PROPERTY && one.value == "true");
        let proc = directory("proc").and_then(|node| node.digest.as_ref());
        let is_buildstream = outputs.format == OutputDirectoryFormat::DirectoryOnly
            || is_read_only
            || proc.is_some_and(|digest| digest.size_bytes == 0);
        match (self, missing) {
            (Self::Root, None) => {}
            (Self::RootIfBuildStream, None) if is_buildstream => {}
            (Self::Root, Some(name)) => {
                return Err(ExecError::Invalid(format!(
                    "the input root can't be /: it needs a directory {name:?} as a mount point"
                )));
            }
            _ => return Ok(None),
        }
        let locations = || outputs.paths.iter().map(|output| output.location.as_str());
        let mut tops = locations().chain([working_directory]).filter_map(|p| p.split('/').next());
        if let Some(name) = tops.find(|name| ROOT_MOUNT_POINTS.contains(name)) {
            return Err(ExecError::Invalid(format!(
                "the input root is /, so outputs and the working directory can't be in /{name}, \
                 which the sandbox mounts"
            )));
        }
        let writable_directories = is_read_only.then(|| locations().map(str::to_owned).collect());
        Ok(Some(FilesystemRoot { writable_directories }))
    }
}

/// Whether an encoded Directory may have the mount points. It saves decoding other roots.
pub(crate) fn may_have_mount_points(encoded: &[u8]) -> bool {
    // A name after its length.
    encoded.windows(5).any(|bytes| bytes == b"\x04proc")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        for_tests::platform_of,
        output_spec::{OutputKind, OutputPath},
    };
    use OutputDirectoryFormat::{DirectoryOnly, TreeOnly};
    use prost::Message;
    use proto::reapi::{Digest, DirectoryNode, NodeProperties, NodeProperty};

    #[test]
    fn the_platform_places_the_input_root() {
        use RootPlacement::{ExecRoot, Root, RootIfBuildStream};
        let (isa, os, image) = (("ISA", "x86-64"), ("OSFamily", "linux"), (IMAGE_PROPERTY, "i"));
        for (properties, expected) in [
            (&[][..], Some(ExecRoot)),
            (&[os], Some(ExecRoot)),
            (&[isa, os], Some(RootIfBuildStream)),
            (&[isa, os, image], Some(ExecRoot)),
            (&[isa, os, ("input-root", EXEC_ROOT)], Some(ExecRoot)),
            (&[("input-root", "/")], Some(Root)),
            (&[("input-root", "/"), image], None),
            (&[("input-root", "/b/src/"), image], Some(RootPlacement::Path("/b/src".into()))),
            (&[("input-root", "/exec/")], Some(RootPlacement::Path("/exec".into()))),
            (&[("input-root", "src")], None),
            (&[("input-root", "//")], None),
            (&[("input-root", "/b/../proc")], None),
            (&[("input-root", "/proc/1")], None),
            (&[("input-root", "/exec/src")], None),
            (&[("input-root", "/rf-exec-7q2k/src")], None),
        ] {
            let found = RootPlacement::of(Some(&platform_of(properties))).ok();
            assert_eq!(found, expected, "{properties:?}");
        }
    }

    /// A root whose directories have messages of this size.
    fn root(names: &str, size_bytes: i64, is_read_only: bool) -> Directory {
        let digest = Some(Digest { hash: String::new(), size_bytes });
        let node = |name: &str| DirectoryNode { name: name.to_owned(), digest: digest.clone() };
        let property =
            NodeProperty { name: READ_ONLY_PROPERTY.to_owned(), value: is_read_only.to_string() };
        let properties = NodeProperties { properties: vec![property], ..Default::default() };
        Directory {
            directories: names.split(' ').map(node).collect(),
            node_properties: Some(properties),
            ..Directory::default()
        }
    }

    #[test]
    fn only_a_root_with_mount_points_becomes_the_root() {
        use RootPlacement::{Root, RootIfBuildStream as Guess};
        let all = "bin dev proc tmp";
        for (placement, root, format, output, expected) in [
            (Guess, root(all, 80, false), DirectoryOnly, ".", "writable"),
            (Guess, root(all, 0, false), TreeOnly, ".", "writable"),
            (Guess, root(all, 80, true), TreeOnly, "out", "only out"),
            // A repository with source directories of these names.
            (Guess, root(all, 80, false), TreeOnly, "tmp/out", "/exec"),
            (Guess, root("dev proc", 0, true), DirectoryOnly, "out", "/exec"),
            (Root, root(all, 80, false), TreeOnly, "tmpl/out", "writable"),
            (Root, root("proc tmp", 0, false), TreeOnly, "out", "a directory \"dev\""),
            (Root, root(all, 0, false), TreeOnly, "tmp/out", "can't be in /tmp"),
        ] {
            assert!(may_have_mount_points(&root.encode_to_vec()));
            let (path, location) = (output.to_owned(), output.to_owned());
            let paths = vec![OutputPath { path, location, kind: OutputKind::Any }];
            let found = match placement.resolve(&root, "", &OutputSpec { paths, format }) {
                Ok(None) => "/exec".to_owned(),
                Ok(Some(FilesystemRoot { writable_directories: None })) => "writable".to_owned(),
                Ok(Some(root)) => format!("only {}", root.writable_directories.unwrap().join(" ")),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{placement:?} {root:?} {output}: {found}");
        }
    }
}
