//! Small root file systems for actions, made of copies of this machine's own programs.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

const DEFAULT_PROGRAMS: [&str; 6] = ["sh", "cat", "ls", "touch", "env", "id"];

/// Creates a root file system in `root` with a few programs and their libraries.
pub fn create(root: &Path) {
    create_with_programs(root, &DEFAULT_PROGRAMS);
}

/// Creates a root file system in `root` with these programs of /usr/bin and their libraries.
pub fn create_with_programs(root: &Path, programs: &[&str]) {
    for directory in ["usr/bin", "usr/lib", "etc", "tmp", "var/lib"] {
        fs::create_dir_all(root.join(directory)).expect("a directory");
    }
    // Symlinks as in distributions with a merged /usr.
    for (name, target) in [("bin", "usr/bin"), ("lib", "usr/lib"), ("lib64", "usr/lib")] {
        symlink(target, root.join(name)).expect("a symlink");
    }
    for name in programs {
        let program = Path::new("/usr/bin").join(name);
        fs::copy(&program, root.join("usr/bin").join(name)).expect(name);
        add_libraries(root, &program);
    }
}

/// Copies the libraries of a program into a root file system.
pub fn add_libraries(root: &Path, program: &Path) {
    for library in libraries(program) {
        let name = library.file_name().expect("a library has a name");
        fs::copy(&library, root.join("usr/lib").join(name)).expect("a library");
    }
}

/// The libraries that the loader maps for a program, and the loader itself.
fn libraries(program: &Path) -> Vec<PathBuf> {
    let output = Command::new("ldd").arg(program).output().expect("ldd(1) is part of libc");
    let text = String::from_utf8(output.stdout).expect("paths");
    let words = text.split_whitespace().filter(|word| word.starts_with('/'));
    words.map(PathBuf::from).collect()
}
