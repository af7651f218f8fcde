//! Decides in which projects Bazel uses a login, and removes logins.
//!
//! No tracked file of a project changes. `~/.bazelrc` imports the login for every project, and then
//! an ignored file of the current workspace. That one undoes the former, and imports its own login.

use crate::{
    login::cross_build::{ExecutorCpu, linux_config},
    node_client::{
        saved_login::{
            BAZELRC_FILE, CA_FILE_PREFIX, LOGIN_FILE, NODES_DIRECTORY, SavedLogin, login_directory,
            node_directory,
        },
        workspace::{WORKSPACE_BAZELRC, find_workspace, has_line, import_line, workspace_of},
    },
    output,
    private_files::{create_private_directory, rewrite_file},
};
use anyhow::{Context, bail, ensure};
use std::{
    env,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::{self, Path, PathBuf},
};

/// Undoes the login for every project.
const UNDO_FILE: &str = "undo.bazelrc";
const NARROW_COMMAND: &str = "`ringforge login --this-project`";

pub(super) enum Scope {
    AllProjects,
    Workspace(PathBuf),
    /// Wherever Bazel reads this file.
    File(PathBuf),
}

fn home_bazelrc() -> anyhow::Result<PathBuf> {
    Ok(env::home_dir().context("there is no home directory: pass --bazelrc FILE")?.join(".bazelrc"))
}

fn general_import() -> anyhow::Result<String> {
    Ok(import_line(&login_directory()?.join(BAZELRC_FILE)))
}

fn workspace_import() -> String {
    format!("try-import %workspace%/{WORKSPACE_BAZELRC}")
}

/// 1.0.0 also used the general login's files for `--bazelrc`.
fn is_general_login_in_home() -> bool {
    home_bazelrc().and_then(|file| Ok(has_line(&file, &general_import()?))).unwrap_or(false)
}

fn is_general(login: &SavedLogin) -> bool {
    let general = SavedLogin::for_all_projects().ok().flatten();
    general.is_some_and(|general| general.authority().eq_ignore_ascii_case(login.authority()))
}

impl Scope {
    pub(super) fn of_file(file: &Path) -> anyhow::Result<Self> {
        let resolve = |file: &Path| fs::canonicalize(file).or_else(|_| path::absolute(file));
        let file = resolve(file)?;
        let is_home = home_bazelrc().is_ok_and(|home| resolve(&home).is_ok_and(|it| it == file));
        Ok(if is_home { Self::AllProjects } else { Self::File(file) })
    }

    pub(super) fn save(
        &self,
        login: &mut SavedLogin,
        settings: &str,
        foreign_executors: Option<ExecutorCpu>,
    ) -> anyhow::Result<()> {
        self.check_conflicts(login)?;
        if let Self::File(file) = self
            && !login.bazelrcs.contains(file)
        {
            login.bazelrcs.push(file.clone());
        }
        let top = login_directory()?;
        let read_general = || fs::read_to_string(top.join(BAZELRC_FILE)).unwrap_or_default();
        // A login of 1.0.0 has no directory yet.
        if let Ok(Some(general)) = SavedLogin::for_all_projects() {
            write_login(&node_directory(&general.node)?, &general, &read_general())?;
        }
        write_login(&node_directory(&login.node)?, login, settings)?;
        if matches!(self, Self::AllProjects) || is_general(login) {
            write_login(&top, login, settings)?;
        }
        rewrite_file(&top.join(UNDO_FILE), &undo_settings(&read_general()))?;
        let import = import_line(&login.bazel_file()?);
        match self {
            Self::AllProjects => {
                let home = home_bazelrc()?;
                let later = Some(workspace_import()).filter(|line| has_line(&home, line));
                add_lines(
                    &home,
                    &[general_import()?].into_iter().chain(later).collect::<Vec<_>>(),
                    &[],
                )
            }
            Self::Workspace(root) => {
                let file = root.join(WORKSPACE_BAZELRC);
                create_private_directory(file.parent().unwrap_or(root))?;
                let undo = import_line(&top.join(UNDO_FILE));
                rewrite_file(&file.with_file_name(".gitignore"), "*\n")?;
                let mut lines = format!("{undo}\n{import}\n");
                if let Some(cpu) = foreign_executors {
                    rewrite_file(&file.with_file_name("BUILD.bazel"), &cpu.build_file())?;
                    lines += &linux_config();
                }
                rewrite_file(&file, &lines)?;
                add_lines(&home_bazelrc()?, &[workspace_import()], &[])
            }
            Self::File(file) => {
                // It is left from a login that has ended, and would hide this one from commands.
                if let Some(root) = workspace_of(file) {
                    ignore_absence(fs::remove_file(root.join(WORKSPACE_BAZELRC)))?;
                }
                let logins = SavedLogin::all();
                let others =
                    logins.iter().flat_map(SavedLogin::bazel_file).map(|it| import_line(&it));
                add_lines(file, &[import], &others.chain([general_import()?]).collect::<Vec<_>>())
            }
        }
    }

    /// Refuses a login after which a project would use another node than the user has chosen.
    fn check_conflicts(&self, login: &SavedLogin) -> anyhow::Result<()> {
        let general = SavedLogin::for_all_projects().ok().flatten().filter(|_| !is_general(login));
        match self {
            Self::AllProjects => {
                let has_own_file = |other: &SavedLogin| {
                    let mut roots = other.importing_files().filter_map(|file| workspace_of(file));
                    other.node != login.node
                        && roots.any(|root| !root.join(WORKSPACE_BAZELRC).exists())
                };
                let of_1_0_0 = general.filter(|_| !is_general_login_in_home());
                if let Some(other) = SavedLogin::all().into_iter().find(has_own_file).or(of_1_0_0) {
                    bail!(
                        "a login for every project would take over those that use {} through \
                         --bazelrc: run {NARROW_COMMAND} in them first, or log out of that node",
                        other.node
                    );
                }
            }
            Self::File(file) => {
                let Some(root) = workspace_of(file) else { return Ok(()) };
                let is_overridden = general.is_some() && is_general_login_in_home()
                    || root.join(WORKSPACE_BAZELRC).exists()
                        && SavedLogin::of_workspace(&root).is_some();
                ensure!(
                    !is_overridden,
                    "another login would override that file: log in within {} without --bazelrc",
                    root.display()
                );
            }
            // A checkout may have links to any of the user's files.
            Self::Workspace(root) => {
                let file = root.join(WORKSPACE_BAZELRC);
                let directory = file.parent().unwrap_or(root);
                let mut entries = directory.read_dir().into_iter().flatten().flatten();
                let has_link = directory.is_symlink() || entries.any(|it| it.path().is_symlink());
                ensure!(!has_link, "{} has a symlink: remove it", directory.display());
            }
        }
        Ok(())
    }
}

fn write_login(directory: &Path, login: &SavedLogin, settings: &str) -> anyhow::Result<()> {
    create_private_directory(directory)?;
    rewrite_file(&directory.join(LOGIN_FILE), &serde_json::to_string_pretty(login)?)?;
    rewrite_file(&directory.join(BAZELRC_FILE), settings)
}

/// The credential helper may stay, because it gives each node only its own token.
fn undo_settings(settings: &str) -> String {
    let flags = settings.lines().filter_map(|line| line.strip_prefix("build "));
    let undo = |flag: &str| match flag.trim_start_matches('\'').split_once('=') {
        Some(("--credential_helper", _)) => String::new(),
        Some((name, _)) => format!("build {name}=\n"),
        None => format!("build {}\n", flag.replacen("--no", "--", 1)),
    };
    flags.map(undo).collect()
}

/// Appends `lines` in their order unless the file has them all, and removes the `outdated` ones.
fn add_lines(file: &Path, lines: &[String], outdated: &[String]) -> anyhow::Result<()> {
    if lines.iter().all(|line| has_line(file, line)) {
        return Ok(());
    }
    let is_ours = |line: &str| lines.iter().chain(outdated).any(|ours| ours == line.trim());
    let add = || {
        let text = ignore_absence(fs::read(file))?;
        if String::from_utf8_lossy(&text).lines().any(is_ours) {
            let others = str::from_utf8(&text)?.split_inclusive('\n').filter(|line| !is_ours(line));
            rewrite_file(file, &others.collect::<String>())?;
        }
        // The last line may lack its end, or continue on the next.
        let separator = if text.is_empty() { "" } else { "\n" };
        let mut file = File::options().create(true).append(true).open(file)?;
        anyhow::Ok(writeln!(file, "{separator}{}", lines.join("\n"))?)
    };
    add().with_context(|| {
        format!("logged in, but can't add the line `{}` to {}", lines[0], file.display())
    })
}

/// Ends the sentence "Bazel uses it".
pub(crate) fn describe(login: &SavedLogin) -> String {
    if is_general(login) && is_general_login_in_home() {
        return format!("for every project; to narrow that, run {NARROW_COMMAND} in a workspace");
    }
    let is_set_up = |root: &PathBuf| {
        root.join(WORKSPACE_BAZELRC).exists()
            && SavedLogin::of_workspace(root).is_some_and(|own| own.node == login.node)
    };
    let command = format!("`ringforge login {}`", login.authority());
    let own = match (find_workspace().filter(is_set_up), login.importing_files().last()) {
        (Some(root), _) => format!("in {}; in another checkout, run {command}", root.display()),
        (_, Some(file)) => format!("through {}", file.display()),
        _ if is_general(login) => "through the file that --bazelrc has named".to_owned(),
        _ => format!("only in workspaces in which you have run {command}"),
    };
    match SavedLogin::for_all_projects().ok().flatten().filter(|_| is_general_login_in_home()) {
        Some(other) => format!(
            "{own}. Every other project, and this one after `git clean -x`, uses {}; to narrow \
             that, run {NARROW_COMMAND} in that node's workspaces",
            other.node
        ),
        None => own,
    }
}

/// Makes sure that this is not the login for every project.
pub(super) fn narrow(login: &SavedLogin) -> anyhow::Result<()> {
    if is_general(login) { remove_general_login() } else { Ok(()) }
}

fn remove_general_login() -> anyhow::Result<()> {
    for name in [BAZELRC_FILE, UNDO_FILE, LOGIN_FILE] {
        let path = login_directory()?.join(name);
        ignore_absence(fs::remove_file(&path))
            .with_context(|| format!("can't remove {}", path.display()))?;
    }
    Ok(())
}

/// The arguments of `ringforge logout`.
#[derive(Debug, clap::Args)]
pub struct LogoutArguments {
    /// The node [default: that of this workspace, or else all]
    #[arg(value_name = "HOST:PORT")]
    node: Option<String>,
}

/// The lines in rc files stay, and import nothing.
pub(crate) fn log_out(arguments: &LogoutArguments) -> anyhow::Result<()> {
    let top = login_directory()?;
    let root = find_workspace();
    let chosen = match &arguments.node {
        Some(node) => SavedLogin::for_node(node)?,
        None => root.as_deref().and_then(SavedLogin::of_workspace),
    };
    let is_one =
        arguments.node.is_some() || root.is_some_and(|it| it.join(WORKSPACE_BAZELRC).exists());
    let directory = match &chosen {
        Some(login) => narrow(login).and_then(|()| node_directory(&login.node))?,
        None if is_one || ![LOGIN_FILE, NODES_DIRECTORY].iter().any(|it| top.join(it).exists()) => {
            return output::print_text("You are not logged in.\n");
        }
        None => remove_general_login().map(|()| top.join(NODES_DIRECTORY))?,
    };
    let removed = ignore_absence(fs::remove_dir_all(&directory));
    removed.with_context(|| format!("can't remove {}", directory.display()))?;
    remove_unused_cas()?;
    output::print_text(&format!(
        "Logged out of {}. An invitation stays valid until it is revoked, and a running Bazel \
         server keeps its token until `bazel shutdown`.\n",
        chosen.as_ref().map_or("all nodes", |login| &login.node)
    ))
}

pub(super) fn remove_unused_cas() -> anyhow::Result<()> {
    let used: Vec<PathBuf> = SavedLogin::all().into_iter().filter_map(|login| login.ca).collect();
    for file in login_directory()?.read_dir()?.flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        let is_ca = name.starts_with(CA_FILE_PREFIX) && name.len() == CA_FILE_PREFIX.len() + 68;
        if is_ca && !used.iter().any(|path| path.ends_with(&name)) {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

fn ignore_absence<T: Default>(outcome: io::Result<T>) -> io::Result<T> {
    outcome.or_else(
        |error| if error.kind() == ErrorKind::NotFound { Ok(T::default()) } else { Err(error) },
    )
}
