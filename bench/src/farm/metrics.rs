//! Reads the metrics of a node.

use anyhow::{Context, Result};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// The text of `/metrics`.
pub(super) struct Metrics(String);

impl Metrics {
    pub(super) async fn read(address: &str) -> Result<Self> {
        let (mut connection, mut page) = (TcpStream::connect(address).await?, String::new());
        let request = format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n");
        connection.write_all(request.as_bytes()).await?;
        connection.read_to_string(&mut page).await?;
        Ok(Self(page))
    }

    /// The values of a metric whose labels contain all of `texts`.
    pub(super) fn values(&self, name: &str, texts: &[&str]) -> Vec<f64> {
        let samples = self.0.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
        let samples = samples.filter(|line| texts.iter().all(|text| line.contains(text)));
        samples.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect()
    }

    pub(super) fn sum(&self, name: &str) -> Result<f64> {
        let sum = self.values(name, &[]).into_iter().reduce(|sum, value| sum + value);
        sum.with_context(|| format!("the node has no metric {name}"))
    }
}
