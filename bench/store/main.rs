//! The benchmark of the store alone: one data core, used through the handle that connections use,
//! without sockets or gRPC. It creates new stores in the given directory and never opens one that
//! exists there already.

#![expect(clippy::disallowed_methods, reason = "what is measured here is real time")]

mod bench_store;
mod loads;
mod restart;
mod thread_cpu;

use base::{chunking::ChunkingFunction, settings::store::Durability};
use bench_store::BenchStore;
use std::{error::Error, path::PathBuf};

/// Measures one round over a store: its number of blobs, and the number of the round.
type Measurement = fn(&BenchStore, u64, u32) -> Outcome<loads::RoundResult>;
type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The command line. The core runs on CPU 0, the load on CPU 1.
const USAGE: &str = "--data DIR [--rounds N] [--blobs N] rows|restart";

struct Arguments {
    /// An empty directory on the file system to measure.
    data: PathBuf,
    /// Rounds of each row. The row has their median.
    rounds: u32,
    /// Blobs in the store, for the rows that read and for restarts.
    blobs: u64,
    /// `rows` measures chunking, writes, reads and FindMissingBlobs. `restart` measures starts of a
    /// store whose blobs have the sizes of a real cache. `start` is one such start, in a process of
    /// its own.
    command: String,
}

impl Arguments {
    fn parse(mut words: impl Iterator<Item = String>) -> Outcome<Self> {
        let mut arguments =
            Self { data: PathBuf::new(), rounds: 5, blobs: 1_000_000, command: String::new() };
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(USAGE);
            match &*word {
                "--data" => arguments.data = value()?.into(),
                "--rounds" => arguments.rounds = value()?.parse()?,
                "--blobs" => arguments.blobs = value()?.parse()?,
                // `cargo bench` gives this flag to every benchmark.
                "--bench" => {}
                _ => arguments.command = word,
            }
        }
        Ok(arguments)
    }
}

fn main() -> Outcome<()> {
    let arguments = Arguments::parse(std::env::args().skip(1))?;
    match &*arguments.command {
        _ if arguments.data.as_os_str().is_empty()
            || arguments.rounds == 0
            || arguments.blobs == 0 =>
        {
            Err(USAGE.into())
        }
        "rows" => measure_rows(&arguments),
        "restart" => restart::measure_restarts(&arguments.data, arguments.blobs, arguments.rounds),
        "start" => restart::start_and_read(&arguments.data),
        _ => Err(USAGE.into()),
    }
}

fn measure_rows(arguments: &Arguments) -> Outcome<()> {
    println!("| row | wall | the core's CPU | rounds |\n|---|---:|---:|---|");
    for function in ChunkingFunction::ALL {
        let rounds = (0..arguments.rounds).map(|_| loads::measure_chunking(function)).collect();
        loads::print_row(&format!("cut into chunks, {function:?}"), "MB/s", rounds);
    }
    for (name, durability, uploaders) in [
        ("put 1 KiB, epoch", Durability::Epoch, 4),
        ("put 1 KiB, sync, 16 uploaders", Durability::Sync, 16),
    ] {
        let store = BenchStore::create(&arguments.data.join(name.replace(' ', "_")), durability)?;
        let mut rounds = Vec::new();
        for round in 0..arguments.rounds {
            rounds.push(loads::measure_put(&store, uploaders, round)?);
        }
        loads::print_row(name, "blobs/s", rounds);
        store.close()?;
    }
    let store = BenchStore::create(&arguments.data.join("large"), Durability::Epoch)?;
    loads::measure_large(&store, &arguments.data.join("floor"), arguments.rounds)?;
    store.close()?;
    let store = BenchStore::create(&arguments.data.join("reads"), Durability::Epoch)?;
    loads::put_blobs(&store, arguments.blobs)?;
    let count = arguments.blobs;
    let rows: [(&str, &str, Measurement); 2] = [
        ("find missing, all present", "digests/s", loads::measure_find_present),
        ("find missing, all absent", "digests/s", loads::measure_find_absent),
    ];
    for (name, unit, measure_round) in rows {
        let rounds: Outcome<Vec<_>> =
            (0..arguments.rounds).map(|round| measure_round(&store, count, round)).collect();
        loads::print_row(name, unit, rounds?);
    }
    let (mut read_rounds, mut pread_rounds) = (Vec::new(), Vec::new());
    for round in 0..arguments.rounds {
        read_rounds.push(loads::measure_read(&store, count, round)?);
        pread_rounds.push(loads::measure_pread(&arguments.data.join("reads/segments"), round)?);
    }
    loads::print_row("read 1 KiB, 100 together", "blobs/s", read_rounds);
    loads::print_row("pread 1 KiB of the same files, the floor", "reads/s", pread_rounds);
    store.close()
}
