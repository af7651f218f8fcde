//! The command line of `reapi-load`, and its table of rows. Only the commands `cluster`,
//! `shared-cache`, `lost-node`, `farm` and `tiers` use ringforge's own call for the list of nodes.

use std::{fs, path::PathBuf, process::ExitCode, rc::Rc};

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use tonic::{
    metadata::MetadataMap,
    transport::{Certificate, ClientTlsConfig},
};

use crate::{
    build_events, cluster, fairness, farm, inputs, large_blobs, monorepo, outputs, relay, tools,
    upstream,
};
use load::{
    Curve,
    comparison::{ComparisonPlan, NamedServer, compare, options::ComparisonOptions, split_name},
    grpc_client::{endpoint, plain_endpoint},
    rows::{ROWS, unit_name},
    single_measurement::Server,
};

/// The default rates of `latency`, in requests per second.
const LATENCY_RATES: [u32; 5] = [1000, 2000, 5000, 10_000, 20_000];

/// Measures Remote Execution API servers: latency, rate, and CPU time of the server.
#[derive(Parser)]
#[command(version)]
struct CommandLine {
    #[command(subcommand)]
    verb: BenchCommand,
}

#[derive(Subcommand)]
enum BenchCommand {
    /// Runs the rows in turn, round after round, and prints a Markdown table of medians.
    Table(TableOptions),
    /// Measures latency at the same rates for all servers.
    Latency(LatencyOptions),
    /// Lists the rows and their loads.
    Rows,
    /// Compares reads through a node with reads from its upstream, and prints ratios.
    Tiers(upstream::UpstreamOptions),
    /// Measures servers that share their work.
    Cluster(cluster::ClusterOptions),
    /// Compares the cost of a cluster's shared cache with that of a single server.
    SharedCache(cluster::shared_cache::SharedCacheOptions),
    /// Kills a node of a shared cache, and measures the rebalancing.
    LostNode(cluster::lost_node::LostNodeOptions),
    /// Starts build farms on loopback, and measures scheduling, traffic and membership changes.
    Farm(farm::FarmOptions),
    /// Measures the ingestion of build events, their pages, and their effect on cache reads.
    BuildEvents(build_events::BuildEventOptions),
    /// Measures what BLAKE3 and chunks cost a server, and what chunks save.
    LargeBlobs(large_blobs::LargeBlobsOptions),
    /// Measures a node's CPU time per action for the input roots of a monorepo.
    Inputs(inputs::cost::CostOptions),
    /// Shows a node's disk and memory use over many actions with different input roots.
    InputsGrowth(inputs::growth::GrowthOptions),
    /// Measures the wall time of real tools in a plain directory and on each server.
    Tools(tools::wall_time::ToolsOptions),
    /// Generates a monorepo-like Bazel workspace, and optionally measures its build on a node.
    Monorepo(monorepo::MonorepoOptions),
    /// Measures how long Bazel takes on each server, at several distances.
    BuildTime(monorepo::build_time::BuildTimeOptions),
    /// Puts a server at a distance, until it is stopped.
    Relay(relay::RelayOptions),
    /// Measures how long a server takes to store the outputs of an action.
    Outputs(outputs::OutputsOptions),
    /// Compares small reads on an idle server with reads during large uploads and many actions.
    Fairness(fairness::FairnessOptions),
}

/// The servers of a comparison.
#[derive(Args)]
struct ServerOptions {
    /// Servers, as [NAME=]HOST:PORT; several are measured in turn, row by row.
    #[arg(required = true, value_name = "SERVER")]
    servers: Vec<String>,
    /// Instance name.
    #[arg(long, default_value = "")]
    instance: String,
    /// Use TLS, and trust the certificate authority in this PEM file.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Send the bearer token in this file with each call.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

#[derive(Args)]
struct LatencyOptions {
    #[command(flatten)]
    servers: ServerOptions,
    /// Length of one round at one rate, in seconds.
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    #[command(flatten)]
    comparison: ComparisonOptions,
}

#[derive(Args)]
struct TableOptions {
    #[command(flatten)]
    servers: ServerOptions,
    /// Length of one round of one row, in seconds.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Print one line per row, with the servers' CPU times side by side and the lower bound.
    #[arg(long)]
    side_by_side: bool,
    /// Also write every round to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    #[command(flatten)]
    comparison: ComparisonOptions,
}

/// Runs `reapi-load` with the arguments of this process. The exit status is 0 if all rows were
/// measured, 1 if a row failed, and 2 if nothing could be measured.
pub fn run() -> ExitCode {
    let outcome = match CommandLine::parse().verb {
        BenchCommand::Rows => {
            print_rows();
            Ok(true)
        }
        BenchCommand::Table(options) => run_single_threaded(run_table(&options)),
        BenchCommand::Latency(options) => run_single_threaded(run_latency(options)),
        BenchCommand::Relay(options) => run_single_threaded(relay::run(options)).map(|()| true),
        BenchCommand::Tiers(options) => run_single_threaded(upstream::run(&options)).map(|()| true),
        BenchCommand::Cluster(options) => {
            run_single_threaded(cluster::run_rows(&options)).map(|()| true)
        }
        BenchCommand::SharedCache(options) => {
            run_single_threaded(cluster::shared_cache::run(&options)).map(|()| true)
        }
        BenchCommand::LostNode(options) => {
            run_single_threaded(cluster::lost_node::run(&options)).map(|()| true)
        }
        BenchCommand::Farm(options) => run_single_threaded(farm::run(&options)),
        BenchCommand::BuildEvents(options) => {
            run_single_threaded(build_events::run(&options)).map(|()| true)
        }
        BenchCommand::LargeBlobs(options) => {
            run_single_threaded(large_blobs::run(&options)).map(|()| true)
        }
        BenchCommand::Inputs(options) => {
            run_single_threaded(inputs::cost::run(&options)).map(|()| true)
        }
        BenchCommand::InputsGrowth(options) => {
            run_single_threaded(inputs::growth::run(&options)).map(|()| true)
        }
        BenchCommand::Tools(options) => {
            run_single_threaded(tools::wall_time::run(&options)).map(|()| true)
        }
        BenchCommand::Monorepo(options) => {
            run_single_threaded(monorepo::run(&options)).map(|()| true)
        }
        BenchCommand::BuildTime(options) => {
            run_single_threaded(monorepo::build_time::run(&options)).map(|()| true)
        }
        BenchCommand::Outputs(options) => {
            run_single_threaded(outputs::run(&options)).map(|()| true)
        }
        BenchCommand::Fairness(options) => {
            run_single_threaded(fairness::run(&options)).map(|()| true)
        }
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("reapi-load: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// One thread needs one CPU beside the server's, and its cost is easy to measure.
fn run_single_threaded<T>(command: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("starting the runtime")?.block_on(command)
}

fn print_rows() {
    for row in ROWS {
        let unit = unit_name(row.unit);
        println!("{:22} {:2} × {} server CPU in {unit}", row.name, row.streams, row.connections);
    }
}

/// Runs the selected rows and prints the report; false if a row failed.
async fn run_table(options: &TableOptions) -> Result<bool> {
    ensure!(options.comparison.rates.is_empty(), "--rates needs `reapi-load latency`");
    let plan = ComparisonPlan {
        servers: options.servers.named()?,
        default_rows: &["all"],
        seconds: Some(options.seconds),
        time_max: None,
    };
    let comparison = compare(&options.comparison, plan).await?;
    match options.side_by_side {
        true => println!("{}", comparison.side_by_side()),
        false => println!("{}", comparison.table()),
    }
    if let Some(path) = &options.json {
        let json = comparison.json()?;
        fs::write(path, json).with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(comparison.is_complete())
}

async fn run_latency(mut options: LatencyOptions) -> Result<bool> {
    let ComparisonOptions { rates, rate, .. } = &mut options.comparison;
    rates.extend(rate.take());
    if rates.is_empty() {
        rates.extend(LATENCY_RATES);
    }
    let (servers, seconds) = (options.servers.named()?, Some(options.seconds));
    let plan = ComparisonPlan { servers, default_rows: &[], seconds, time_max: None };
    let curve = Curve::measure(&options.comparison, plan).await?;
    print!("{}", curve.table());
    Ok(curve.is_complete())
}

impl ServerOptions {
    fn named(&self) -> Result<Vec<NamedServer>> {
        let read = |path: &PathBuf| {
            fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
        };
        let authority = self.tls_ca.as_ref().map(read).transpose()?.map(Certificate::from_pem);
        let mut headers = MetadataMap::new();
        if let Some(token) = self.token_file.as_ref().map(read).transpose()? {
            let value = format!("Bearer {}", token.trim()).parse();
            headers.insert("authorization", value.context("the token is not one line of ASCII")?);
        }
        let named = |text: &String| {
            let (name, address) = split_name(text);
            let endpoint = match authority.clone() {
                Some(authority) => endpoint("https", address)?
                    .tls_config(ClientTlsConfig::new().ca_certificate(authority))?,
                None => plain_endpoint(address)?,
            };
            let (headers, instance) = (headers.clone(), self.instance.clone());
            let server = Server { endpoint, headers, instance, uploaded: Rc::default() };
            Ok(NamedServer { name: name.unwrap_or(address).to_owned(), server })
        };
        self.servers.iter().map(named).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_of_a_table_are_those_that_it_always_had() {
        let line = "reapi-load table a=h:1 h:2 --server-pid 7 --server-pid 8 --rows find,batch \
            --rounds 2 --seconds 0.5 --instance i --streams 3 --connections 2 --pause-ms 4 \
            --seed 5 --verify-every 6 --chunk-kib 7 --json file";
        let BenchCommand::Table(options) =
            CommandLine::try_parse_from(line.split_whitespace()).unwrap().verb
        else {
            panic!("another command")
        };
        assert_eq!((options.seconds, options.servers.instance.as_str()), (0.5, "i"));
        assert_eq!(options.json, Some(PathBuf::from("file")));
        let names = options.servers.named().unwrap().into_iter().map(|server| server.name);
        assert_eq!(names.collect::<Vec<_>>(), ["a", "h:2"]);
        assert!(CommandLine::try_parse_from(["reapi-load", "table"]).is_err());
    }
}
