//! Decides in which projects Bazel uses a login.
//!
//! No tracked file of a project changes. `~/.bazelrc` imports the login for every project, and then
//! an ignored file of the current workspace. That one undoes the former, and imports its own login.

use crate::{
    login::{
        connection_flags::undo_lines,
        cross_build::{ExecutorCpu, linux_config},
        logout::remove_directory,
        project_flags::ProjectFlags,
    },
    node_client::{
        checkout_file::{self, NESTING_MAX, SHARED_NAME},
        ci_job::{CiJob, is_ci},
        saved_login::{
            BAZELRC_FILE, LOGIN_FILE, SavedLogin, UNDO_FILE, login_directory, short_hash,
        },
        workspace::{find_workspace, has_line, import_line, workspace_of, workspaces_in},
    },
    private_files::{create_private_directory, rewrite_file},
    system_calls::create_directory_like_parent,
};
use anyhow::{Context, bail, ensure};
use std::{
    env,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::{self, Path, PathBuf},
};

const NARROW_COMMAND: &str = "`ringforge login --this-project`";
const BUILD_FILE: &str = "BUILD.bazel";

pub(super) enum Scope {
    AllProjects,
    Workspace(PathBuf),
    /// The checkout of a CI job, and the workspaces in it.
    Job(PathBuf),
    /// Wherever Bazel reads this file.
    File(PathBuf),
}

fn home_bazelrc() -> anyhow::Result<PathBuf> {
    Ok(env::home_dir().context("there is no home directory: pass --bazelrc FILE")?.join(".bazelrc"))
}

fn general_import() -> anyhow::Result<String> {
    Ok(import_line(&login_directory()?.join(BAZELRC_FILE)))
}

fn workspace_import(name: &str) -> String {
    format!("try-import %workspace%/{name}")
}

/// The imports of a CI job's file, the nearest last.
fn job_imports() -> Vec<String> {
    let name = checkout_file::private_name();
    (0..=NESTING_MAX).rev().map(|depth| workspace_import(&("../".repeat(depth) + &name))).collect()
}

/// Adds lines to `~/.bazelrc`, so that the more specific of two logins comes later.
fn add_to_home(new: &[String]) -> anyhow::Result<()> {
    let home = home_bazelrc()?;
    let mut lines =
        [vec![general_import()?, workspace_import(SHARED_NAME)], job_imports()].concat();
    lines.retain(|line| new.contains(line) || has_line(&home, line));
    add_lines(&home, &lines, &[])
}

/// 1.0.0 also used the general login's files for `--bazelrc`.
fn is_general_login_in_home() -> bool {
    home_bazelrc().and_then(|file| Ok(has_line(&file, &general_import()?))).unwrap_or(false)
}

pub(super) fn is_general(login: &SavedLogin) -> bool {
    let general = SavedLogin::for_all_projects().ok().flatten().filter(|_| login.job.is_none());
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
        login.job =
            if let Self::Job(root) = self { Some(CiJob::current(root.clone())) } else { None };
        self.check_conflicts(login)?;
        self.succeed_earlier_login(login)?;
        if let Self::Workspace(root) | Self::Job(root) = self {
            create_checkout_directory(root)?;
        }
        if let Self::File(file) = self
            && !login.bazelrcs.contains(file)
        {
            login.bazelrcs.push(file.clone());
        }
        let top = login_directory()?;
        let read_general = || fs::read_to_string(top.join(BAZELRC_FILE)).unwrap_or_default();
        // A login of 1.0.0 has no directory yet.
        if let Ok(Some(general)) = SavedLogin::for_all_projects() {
            write_login(&general.directory()?, &general, &read_general())?;
        }
        write_login(&login.directory()?, login, settings)?;
        if matches!(self, Self::AllProjects) || is_general(login) {
            write_login(&top, login, settings)?;
        }
        rewrite_file(&top.join(UNDO_FILE), &undo_lines(&read_general()))?;
        match self {
            Self::AllProjects => add_to_home(&[general_import()?]),
            Self::Workspace(root) => {
                let name = checkout_file::name_in(root);
                set_up_checkout(root, &name, login, foreign_executors, &[workspace_import(&name)])
            }
            Self::Job(root) => {
                let name = checkout_file::private_name();
                set_up_checkout(root, &name, login, foreign_executors, &job_imports())
            }
            Self::File(file) => {
                // It is left from a login that has ended, and would hide this one from commands.
                if let Some(ended) = workspace_of(file).and_then(|it| checkout_file::existing(&it))
                {
                    fs::remove_file(ended)?;
                }
                let import = import_line(&login.bazel_file()?);
                let logins = SavedLogin::all();
                let others =
                    logins.iter().flat_map(SavedLogin::bazel_file).map(|it| import_line(&it));
                add_lines(file, &[import], &others.chain([general_import()?]).collect::<Vec<_>>())
            }
        }
    }

    /// Takes over the files and the owner of the earlier login to this node. Refuses a job's login
    /// that would give its token to the builds of the runner's owner.
    fn succeed_earlier_login(&self, login: &mut SavedLogin) -> anyhow::Result<()> {
        let earlier = SavedLogin::of_user(&login.node).ok().flatten();
        let general = SavedLogin::for_all_projects().ok().flatten();
        let general = general.filter(|_| matches!(self, Self::AllProjects));
        let is_owners = |other: &SavedLogin| login.job.is_none() && other.is_from_outside_ci;
        let replaces_owners = earlier.iter().chain(&general).any(is_owners);
        let repeats_owners = earlier.iter().any(|it| is_owners(it) && it.token == login.token);
        login.is_from_outside_ci = !is_ci() || repeats_owners;
        login.bazelrcs = earlier.map(|earlier| earlier.bazelrcs).unwrap_or_default();
        ensure!(
            login.is_from_outside_ci || !replaces_owners,
            "this CI job would replace a login that was made outside of jobs: log in within a \
             checkout, or run `ringforge logout` outside of a job"
        );
        Ok(())
    }

    /// Refuses a login after which a project would use another node than the user has chosen.
    fn check_conflicts(&self, login: &SavedLogin) -> anyhow::Result<()> {
        let general = SavedLogin::for_all_projects().ok().flatten().filter(|_| !is_general(login));
        match self {
            Self::AllProjects => {
                let has_own_file = |other: &SavedLogin| {
                    let mut roots = other.importing_files().filter_map(|file| workspace_of(file));
                    other.node != login.node
                        && roots.any(|root| checkout_file::existing(&root).is_none())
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
                    || checkout_file::existing(&root).is_some_and(|file| {
                        let mut logins =
                            SavedLogin::all().into_iter().chain(SavedLogin::of_all_jobs());
                        logins.any(|login| login.is_imported_by(&file))
                    });
                ensure!(
                    !is_overridden,
                    "another login would override that file: log in within {} without --bazelrc",
                    root.display()
                );
            }
            // A checkout may have links to any of the user's files.
            Self::Workspace(root) | Self::Job(root) => {
                let directory = root.join(checkout_file::DIRECTORY);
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

/// Git ignores it, and as a package of its own it is in no `glob` of the project.
fn create_checkout_directory(root: &Path) -> anyhow::Result<()> {
    let directory = root.join(checkout_file::DIRECTORY);
    create_directory_like_parent(&directory).with_context(|| {
        let path = directory.display();
        format!("can't create {path}; in a read-only checkout, use --all-projects or --bazelrc")
    })?;
    write_checkout_file(&directory.join(".gitignore"), "*\n")?;
    let build_file = directory.join(BUILD_FILE);
    if build_file.exists() { Ok(()) } else { write_checkout_file(&build_file, "") }
}

/// Writes the file `name` of a checkout, and has `~/.bazelrc` import it.
fn set_up_checkout(
    root: &Path,
    name: &str,
    login: &SavedLogin,
    foreign_executors: Option<ExecutorCpu>,
    imports: &[String],
) -> anyhow::Result<()> {
    let (file, directory) = (root.join(name), root.join(checkout_file::DIRECTORY));
    if let Some(earlier) = checkout_file::existing(root) {
        let is_here = |other: &SavedLogin| other.job.iter().any(|job| job.checkout == root);
        let other = SavedLogin::of_job().ok().flatten();
        if let Some(other) = other.filter(|it| is_here(it) && login.job.is_none()) {
            remove_directory(&other.directory()?)?;
        }
        if earlier != file {
            fs::remove_file(earlier)?;
        }
    }
    // They are kept with the login, so that they end with it.
    let hash = short_hash(file.as_os_str().as_encoded_bytes());
    let overrides = login.directory()?.join(hash + ".bazelrc");
    let own = [import_line(&overrides), import_line(&login.bazel_file()?)];
    let mut lines = [checkout_file::header()?, own].concat().join("\n") + "\n";
    if let Some(cpu) = foreign_executors {
        write_checkout_file(&directory.join(BUILD_FILE), &cpu.build_file())?;
        lines += &linux_config();
    }
    ignore_absence(fs::remove_file(&overrides))?;
    write_checkout_file(&file, &lines)?;
    add_to_home(imports)?;
    let roots = workspaces_in(root, if login.job.is_some() { NESTING_MAX } else { 0 });
    let projects = roots.iter().map(|root| ProjectFlags::read(login, root));
    rewrite_file(&overrides, &ProjectFlags::overrides(&projects.collect::<Result<Vec<_>, _>>()?))
}

/// Other users of the checkout may read the file, which has no secret, and may own it.
fn write_checkout_file(file: &Path, text: &str) -> anyhow::Result<()> {
    if fs::read(file).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    let written = base::state_file::replace_file(file, text.as_bytes());
    written.with_context(|| format!("can't write {}", file.display()))
}

/// Appends `lines` in their order unless the file has them all, and removes the `outdated` ones.
fn add_lines(file: &Path, lines: &[String], outdated: &[String]) -> anyhow::Result<()> {
    if lines.iter().all(|line| has_line(file, line)) {
        return Ok(());
    }
    let is_ours = |line: &str| lines.iter().chain(outdated).any(|ours| ours == line.trim());
    let add = || {
        let text = ignore_absence(fs::read(file))?;
        // The last line may lack its end, or continue on the next.
        let new = format!("{}{}\n", if text.is_empty() { "" } else { "\n" }, lines.join("\n"));
        if String::from_utf8_lossy(&text).lines().any(is_ours) {
            // In one step, because the Bazel of another job may read the file.
            let others = str::from_utf8(&text)?.split_inclusive('\n').filter(|line| !is_ours(line));
            return rewrite_file(file, &(others.collect::<String>() + &new));
        }
        Ok(File::options().create(true).append(true).open(file)?.write_all(new.as_bytes())?)
    };
    add().with_context(|| {
        format!("logged in, but can't add the line `{}` to {}", lines[0], file.display())
    })
}

/// Ends the sentence "Bazel uses it".
pub(crate) fn describe(login: &SavedLogin) -> String {
    if let Some(job) = &login.job {
        return format!(
            "in {} and the workspaces below it, for this CI job",
            job.checkout.display()
        );
    }
    if is_general(login) && is_general_login_in_home() {
        return format!("for every project; to narrow that, run {NARROW_COMMAND} in a workspace");
    }
    let is_set_up = |root: &PathBuf| {
        checkout_file::existing(root).is_some()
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

pub(super) fn remove_general_login() -> anyhow::Result<()> {
    for name in [BAZELRC_FILE, UNDO_FILE, LOGIN_FILE] {
        let path = login_directory()?.join(name);
        ignore_absence(fs::remove_file(&path))
            .with_context(|| format!("can't remove {}", path.display()))?;
    }
    Ok(())
}

pub(super) fn ignore_absence<T: Default>(outcome: io::Result<T>) -> io::Result<T> {
    outcome.or_else(
        |error| if error.kind() == ErrorKind::NotFound { Ok(T::default()) } else { Err(error) },
    )
}
