//! The sizes and directory layouts of a generated monorepo. They are the same in every run.

use clap::Args;

use load::payload::next_random;

/// Makes a workload smaller, for tests.
#[derive(Args, Clone, Copy)]
pub(crate) struct Scale {
    /// Divide the numbers of files and packages by this.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub shrink: u16,
}

impl Scale {
    /// What remains of `count`; at least one.
    pub(crate) fn of(self, count: usize) -> usize {
        count.div_ceil(self.shrink.into())
    }
}

/// Random numbers for the layout of a workload. Every run gets the same sequence.
#[derive(Default)]
pub(crate) struct LayoutRandom(u64);

impl LayoutRandom {
    /// A number in `0..limit`.
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        (next_random(&mut self.0) % limit as u64) as usize
    }

    /// A number in `0.0..1.0`.
    pub(crate) fn fraction(&mut self) -> f64 {
        (next_random(&mut self.0) >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// A number whose logarithm is normally distributed, by the Box-Muller transform.
    pub(crate) fn log_normal(&mut self, mean: f64, deviation: f64) -> f64 {
        let radius = (-2.0 * (1.0 - self.fraction()).ln()).sqrt();
        (mean + deviation * radius * (std::f64::consts::TAU * self.fraction()).cos()).exp()
    }

    /// `count` different numbers in `0..limit`, or all of them if there are fewer.
    pub(crate) fn sample(&mut self, count: usize, limit: usize) -> Vec<usize> {
        let mut numbers: Vec<usize> = (0..limit).collect();
        for at in 0..count.min(limit) {
            numbers.swap(at, at + self.below(limit - at));
        }
        numbers.truncate(count);
        numbers
    }
}

/// The paths of `files` files in an uneven tree of `directories` directories, including its root.
/// Each directory has a file if there are enough files.
pub(crate) fn uneven_tree(
    random: &mut LayoutRandom,
    files: usize,
    directories: usize,
) -> Vec<String> {
    let mut prefixes = vec![String::new()];
    for number in 1..directories {
        // Squaring prefers early parents, which gives a few wide directories and some deep ones.
        let parent = (random.fraction().powi(2) * number as f64) as usize;
        prefixes.push(format!("{}dir{number}/", prefixes[parent]));
    }
    let path = |number| {
        let directory = if number < directories { number } else { random.below(directories) };
        format!("{}file{number}", prefixes[directory])
    };
    (0..files).map(path).collect()
}

/// The numbers of files in npm packages, about 30 on average. Most packages are small, and a few
/// are very large.
pub(crate) fn package_sizes(random: &mut LayoutRandom, packages: usize) -> Vec<usize> {
    const FILES_MIN: usize = 3;
    const FILES_MEAN: usize = 30;
    let weights: Vec<f64> = (0..packages).map(|_| random.log_normal(0.0, 1.35)).collect();
    let factor = ((FILES_MEAN - FILES_MIN) * packages) as f64 / weights.iter().sum::<f64>();
    weights.iter().map(|weight| FILES_MIN + (weight * factor).round() as usize).collect()
}

/// The paths of the files in an npm package.
pub(crate) fn package_tree(random: &mut LayoutRandom, files: usize) -> Vec<String> {
    uneven_tree(random, files, 1 + files / 8)
}
