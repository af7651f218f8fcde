//! `ringforge store`: inspects or changes the store of a stopped node. It never creates a store.

use anyhow::{Context, anyhow, bail};
use base::{
    digest::{Digest, DigestFunction},
    text::format_size,
};
use cache::{CompactionReport, OfflineCache, StoreContext, StoreStatistics, VerifyReport};
use clap::{Subcommand, ValueHint};
use client::{node_client::digest_function_parser, output, progress::Progress};
use config::{NodeSettings, SettingsArguments, SettingsErrors, SettingsFlags};
use serde_json::json;
use std::{
    fmt::Write as _,
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

/// The arguments of `ringforge store`.
#[derive(Debug, clap::Args)]
pub(crate) struct StoreArguments {
    #[command(subcommand)]
    pub(crate) command: StoreCommand,
    /// Configuration file: YAML, or TOML if named *.toml
    #[arg(long, value_name = "FILE", global = true, value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,
    /// Data directory; overrides store.directory
    #[arg(long, value_name = "DIR", global = true, value_hint = ValueHint::DirPath)]
    data: Option<String>,
}

impl StoreArguments {
    /// The subcommand, and the settings of the node that owns the store.
    ///
    /// # Errors
    /// A line for each error in the settings: what is wrong, and where.
    pub(crate) fn load(self) -> Result<(StoreCommand, NodeSettings), SettingsErrors> {
        let flags = SettingsFlags { data: self.data, ..SettingsFlags::default() };
        Ok((self.command, SettingsArguments { config: self.config, flags }.load_installed()?))
    }
}

/// The subcommands of `ringforge store`.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Show the store's size and segment utilization
    Stat {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Read all blobs and list damaged ones; fails if there are any
    Verify {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Write a blob to a file or to standard output
    Get {
        /// Digest of the blob: HASH or HASH/SIZE
        #[arg(value_name = "DIGEST")]
        digest: String,
        /// File to create; it must not exist
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Store a file as a blob and print its digest
    Put {
        /// File to store; - is standard input
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Digest function that clients use
        #[arg(
            long,
            value_name = "NAME",
            default_value_t,
            value_parser = digest_function_parser()
        )]
        digest_function: DigestFunction,
    },
    /// Delete the blob and the action result with this digest, whichever exist
    Delete {
        /// Digest of the blob or of the action: HASH or HASH/SIZE
        #[arg(value_name = "DIGEST")]
        digest: String,
        /// Also delete all action results with this output; otherwise they become hits again when
        /// the blob is uploaded
        #[arg(long)]
        results: bool,
    },
    /// Rewrite segments to reclaim unused space
    Compact,
}

/// Damaged blobs that are listed.
const DAMAGED_SHOWN_MAX: usize = 1000;

/// Runs the command.
///
/// # Errors
/// One line: the settings are invalid, there is no store, a node uses it, it can't be read, or it
/// does not have the blob.
pub(crate) fn run(arguments: StoreArguments) -> anyhow::Result<ExitCode> {
    let (command, config) = arguments.load()?;
    let store = StoreContext::new(config.store.clone());
    let store = OfflineCache::open(&store).map_err(|error| open_error(&store, &command, &error))?;
    store.missing_disks().iter().for_each(|disk| eprintln!("ringforge: a disk is missing: {disk}"));
    match command {
        StoreCommand::Stat { json: true } => print_text(&format!("{:#}\n", store_json(&store))),
        StoreCommand::Stat { json: false } => {
            print_text(&(stat_table(&store.statistics()) + &disk_table(&store)))
        }
        StoreCommand::Verify { json } => verify_store(&store, json),
        StoreCommand::Get { digest, file } => {
            let blob = find_blob(&store, &digest)?;
            let blob = blob.ok_or_else(|| anyhow!("{digest} is not in the store"))?;
            get_blob(&store, blob, file.as_deref())?;
            Ok(ExitCode::SUCCESS)
        }
        StoreCommand::Put { file, digest_function } => {
            let digest = put_blob(store, digest_function, &file);
            let digest = digest.with_context(|| file.display().to_string())?;
            print_text(&format!("{digest}\n"))
        }
        StoreCommand::Delete { digest, results } => {
            delete_blob_and_results(store, &digest, results, &config.server.instances)?;
            Ok(ExitCode::SUCCESS)
        }
        StoreCommand::Compact => compact_store(store),
    }
}

fn print_text(text: &str) -> anyhow::Result<ExitCode> {
    output::print_text(text)?;
    Ok(ExitCode::SUCCESS)
}

/// What to do instead while a node runs.
const fn running_node_hint(command: &StoreCommand) -> &'static str {
    match command {
        StoreCommand::Stat { .. } => "its metrics report the same figures",
        StoreCommand::Verify { .. } => {
            "a running node verifies its own store; see store.scrub_bytes_per_second"
        }
        StoreCommand::Get { .. } => {
            "or download the blob from the node; see docs/reference/http.md for curl"
        }
        StoreCommand::Put { .. } => {
            "or upload the blob to the node; see docs/reference/http.md for curl"
        }
        StoreCommand::Delete { .. } => {
            "clients rely on its blobs; ringforge delete deletes results on a running node"
        }
        StoreCommand::Compact => "a running node compacts its own store when it needs space",
    }
}

fn open_error(store: &StoreContext, command: &StoreCommand, error: &io::Error) -> anyhow::Error {
    let root = store.layout.root().display();
    match error.kind() {
        io::ErrorKind::NotFound => anyhow!("{root} contains no store (specify one with --data)"),
        io::ErrorKind::WouldBlock => {
            anyhow!("{root} is in use by a node: stop it first ({})", running_node_hint(command))
        }
        _ => anyhow!("{root} can't be read: {error}"),
    }
}

fn store_json(store: &OfflineCache) -> serde_json::Value {
    let disks = store.statistics_by_disk().map(|(path, stat)| {
        let mut disk = stat_json(&stat);
        disk["path"] = path.display().to_string().into();
        disk
    });
    let mut all = stat_json(&store.statistics());
    (all["disks"], all["missing_disks"]) = (disks.collect(), store.missing_disks().into());
    all
}

/// Empty for a store with one disk.
fn disk_table(store: &OfflineCache) -> String {
    let rows = store.statistics_by_disk().map(|(path, stat)| {
        let (path, bytes) = (path.display(), format_size(stat.bytes()));
        format!("  {path}: {bytes}, {} blobs, {} results\n", stat.blobs, stat.results)
    });
    let rows: Vec<String> = rows.collect();
    if rows.len() > 1 { format!("disks:\n{}", rows.concat()) } else { String::new() }
}

fn stat_json(stat: &StoreStatistics) -> serde_json::Value {
    json!({
        "blobs": stat.blobs,
        "content_bytes": stat.content_bytes,
        "results": stat.results,
        "disk_bytes": stat.bytes(),
        "segments": stat.segments,
        "segment_bytes": stat.segment_bytes,
        "live_bytes": stat.live_bytes,
        "segments_by_use": stat.segments_by_use,
        "files": stat.files,
        "file_bytes": stat.file_bytes,
        "compressed_bytes": stat.compressed_bytes,
        "compressed_content_bytes": stat.compressed_content_bytes,
    })
}

fn stat_table(stat: &StoreStatistics) -> String {
    let compressed = match stat.compressed_bytes {
        0 => "none".to_owned(),
        bytes => {
            format!(
                "{} instead of {}",
                format_size(bytes),
                format_size(stat.compressed_content_bytes)
            )
        }
    };
    let rows = [
        ("blobs", format!("{} ({})", stat.blobs, format_size(stat.content_bytes))),
        ("results", stat.results.to_string()),
        ("on disk", format_size(stat.bytes())),
        ("files", format!("{} ({})", stat.files, format_size(stat.file_bytes))),
        ("compressed", compressed),
        ("segments", format!("{} ({})", stat.segments, format_size(stat.segment_bytes))),
        ("live data", format!("{} ({})", format_size(stat.live_bytes), used_percent(stat))),
    ];
    let mut text = String::new();
    for (name, value) in rows {
        let _ = writeln!(text, "{name:<14}{value}");
    }
    let _ = writeln!(text, "segments by utilization:");
    for (tenth, count) in stat.segments_by_use.iter().enumerate() {
        let _ = writeln!(text, "  {:>3} to {:>3} %  {count}", tenth * 10, (tenth + 1) * 10);
    }
    text
}

fn used_percent(stat: &StoreStatistics) -> String {
    match stat.live_bytes.checked_mul(100).and_then(|used| used.checked_div(stat.segment_bytes)) {
        Some(percent) => format!("{percent} %"),
        None => "none".to_owned(),
    }
}

fn verify_store(store: &OfflineCache, json: bool) -> anyhow::Result<ExitCode> {
    let progress = (!json).then(|| Progress::new(store.bytes_to_verify()));
    let verified = store.verify(|bytes| {
        if let Some(progress) = &progress {
            progress.set_position(bytes);
        }
    });
    drop(progress);
    let text = if json { verified_json(&verified) } else { verified_text(&verified) };
    output::print_text(&text)?;
    let is_whole = verified.damaged.is_empty() && store.missing_disks().is_empty();
    Ok(if is_whole { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn verified_text(verified: &VerifyReport) -> String {
    let mut text = String::new();
    for (digest, location, reason) in verified.damaged.iter().take(DAMAGED_SHOWN_MAX) {
        let _ = writeln!(text, "damaged {digest} {location:?}: {reason}");
    }
    let damaged = verified.damaged.len();
    let (read, bytes) = (verified.locations, format_size(verified.bytes));
    let _ = writeln!(text, "{read} records and files read ({bytes}), {damaged} damaged");
    text
}

fn verified_json(verified: &VerifyReport) -> String {
    let listed = verified.damaged.iter().take(DAMAGED_SHOWN_MAX);
    let damaged = listed.map(|(digest, location, reason)| {
        json!({
            "digest": digest.to_string(),
            "home": format!("{location:?}").to_lowercase(),
            "why": reason.to_string(),
        })
    });
    let report = json!({
        "read": verified.locations,
        "bytes": verified.bytes,
        "damaged_count": verified.damaged.len(),
        "damaged": damaged.collect::<Vec<_>>(),
    });
    format!("{report:#}\n")
}

/// Finds the blob by HASH or HASH/SIZE, which `blake3/` may precede.
fn find_blob(store: &OfflineCache, text: &str) -> anyhow::Result<Option<Digest>> {
    let (digest, length) = parse_digest(text)?;
    let mut blobs = store.find_by_hash(digest);
    blobs.retain(|blob| length.is_none_or(|length| i64::try_from(blob.size()) == Ok(length)));
    match blobs[..] {
        [] => Ok(None),
        [blob] => Ok(Some(blob)),
        _ => bail!("{text} is ambiguous: give HASH/SIZE"),
    }
}

/// Parses HASH or HASH/SIZE, which `blake3/` may precede. Returns the size where it is given.
fn parse_digest(text: &str) -> anyhow::Result<(Digest, Option<i64>)> {
    let (function, name) = DigestFunction::split_name(text);
    let (hash, length) = name.split_once('/').unzip();
    let parse = |text: &str| text.parse().map_err(|_| anyhow!("{text:?} is not a valid size"));
    let length = length.map(parse).transpose()?;
    let parsed = Digest::parse(function, hash.unwrap_or(name), length.unwrap_or(1));
    Ok((parsed.map_err(|error| anyhow!("{text:?}: {error}"))?, length))
}

/// Says on standard error what it deletes, and what that means for the results that name a blob.
fn delete_blob_and_results(
    store: OfflineCache,
    text: &str,
    with_results: bool,
    instances: &[String],
) -> anyhow::Result<()> {
    let (digest, _) = parse_digest(text)?;
    let blob = find_blob(&store, text)?;
    let deletion = store.delete(digest, blob, with_results, instances);
    let Some(deletion) = deletion.with_context(|| text.to_owned())? else {
        bail!("{text} is not in the store");
    };
    if deletion.had_result {
        eprintln!("deleted the cached result of this action");
    }
    match (deletion.results_with_output, with_results) {
        (0, _) => {}
        (count, true) => eprintln!("deleted {count} results with this output"),
        (count, false) => eprintln!(
            "{count} results have this output: they are misses until a client uploads it again \
             (--results deletes them)"
        ),
    }
    Ok(())
}

fn get_blob(store: &OfflineCache, digest: Digest, file: Option<&Path>) -> anyhow::Result<()> {
    let copy = |to: &mut dyn Write| {
        let mut to = BufWriter::new(to);
        store.copy_blob(digest, &mut to)?;
        to.flush()
    };
    match file {
        None => copy(&mut io::stdout().lock()).with_context(|| format!("{digest}")),
        Some(path) => {
            let mut file = File::create_new(path).with_context(|| path.display().to_string())?;
            let copied = copy(&mut file).with_context(|| format!("{digest}"));
            if copied.is_err() {
                // The file has only a part of the blob.
                let _ = std::fs::remove_file(path);
            }
            copied
        }
    }
}

fn put_blob(store: OfflineCache, function: DigestFunction, file: &Path) -> io::Result<Digest> {
    if file == Path::new("-") {
        return store.put(function, &mut io::stdin().lock());
    }
    store.put(function, &mut File::open(file)?)
}

fn compact_store(store: OfflineCache) -> anyhow::Result<ExitCode> {
    let mut progress = None;
    let compacted = store.compact(|done, all| {
        progress.get_or_insert_with(|| Progress::new(all)).set_position(done);
    });
    drop(progress);
    let CompactionReport {
        segments_read: read,
        segments_written: written,
        freed_bytes,
        damaged_records: damaged,
    } = compacted.context("compacting")?;
    let freed = format_size(freed_bytes);
    let mut text = format!("{read} segments rewritten as {written}, {freed} freed\n");
    if damaged > 0 {
        let _ = writeln!(text, "dropped {damaged} damaged records");
    }
    print_text(&text)
}
