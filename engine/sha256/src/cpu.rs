//! Chooses the code for this CPU. It calls functions that are compiled for instructions which not
//! every CPU has, after the CPU has reported them.
#![cfg_attr(
    target_arch = "x86_64",
    expect(unsafe_code, reason = "only the caller can know that the CPU has the instructions")
)]

use crate::{Job, scalar};
#[cfg(target_arch = "x86_64")]
use crate::{avx2, avx512, four_lanes, lanes, sha_instructions};

/// The instructions that this CPU has. Only [`Cpu::detect`] and [`Cpu::all`] make one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cpu(Instructions);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Instructions {
    /// Those for SHA-256. They hash one message as quickly as vectors hash several.
    Sha,
    #[cfg(target_arch = "x86_64")]
    Avx512,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// Those that every CPU has.
    Basic,
}

#[cfg(target_arch = "x86_64")]
pub(crate) fn has_sha_instructions() -> bool {
    std::arch::is_x86_feature_detected!("sha") && std::arch::is_x86_feature_detected!("sse4.1")
}

#[cfg(target_arch = "aarch64")]
pub(crate) fn has_sha_instructions() -> bool {
    std::arch::is_aarch64_feature_detected!("sha2")
}

impl Instructions {
    /// The fastest first.
    const ALL: &[Self] = &[
        Self::Sha,
        #[cfg(target_arch = "x86_64")]
        Self::Avx512,
        #[cfg(target_arch = "x86_64")]
        Self::Avx2,
        Self::Basic,
    ];

    /// Whether this CPU has them.
    fn are_present(self) -> bool {
        match self {
            Self::Sha => has_sha_instructions(),
            #[cfg(target_arch = "x86_64")]
            Self::Avx512 => {
                Self::Avx2.are_present()
                    && std::arch::is_x86_feature_detected!("avx512f")
                    && std::arch::is_x86_feature_detected!("avx512vl")
            }
            #[cfg(target_arch = "x86_64")]
            Self::Avx2 => {
                std::arch::is_x86_feature_detected!("avx2")
                    && std::arch::is_x86_feature_detected!("bmi1")
                    && std::arch::is_x86_feature_detected!("bmi2")
            }
            Self::Basic => true,
        }
    }
}

/// Compresses `$jobs` with a module whose instructions this CPU has, as long as they are enough for
/// it. Returns the others.
#[cfg(target_arch = "x86_64")]
macro_rules! compress_in_lanes {
    ($jobs:expr, $module:ident) => {
        lanes::compress_each(
            $jobs,
            $module::BUSY_LANES_MIN,
            // SAFETY: `are_present` has found all instructions that the function is compiled for.
            |states, blocks| unsafe { $module::compress_lanes(states, blocks) },
        )
    };
}

impl Cpu {
    /// This CPU, with the fastest instructions that it has.
    pub(crate) fn detect() -> Self {
        let present = Instructions::ALL.iter().copied().find(|one| one.are_present());
        Self(present.unwrap_or(Instructions::Basic))
    }

    /// This CPU, once with each of the instructions that it has.
    #[cfg(test)]
    pub(crate) fn all() -> Vec<Self> {
        Instructions::ALL.iter().copied().filter(|one| one.are_present()).map(Self).collect()
    }

    /// Compresses blocks of one message.
    pub(crate) fn compress(self, Job { state, blocks }: Job<'_>) {
        // Most pieces of a short message fill none.
        if blocks.is_empty() {
            return;
        }
        match self.0 {
            Instructions::Sha => sha2::block_api::compress256(state, blocks),
            // SAFETY: `are_present` has found all instructions that the function is compiled for.
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx512 => unsafe { four_lanes::compress(state, blocks) },
            // SAFETY: The same.
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx2 => unsafe { avx2::compress(state, blocks) },
            Instructions::Basic => scalar::compress(state, blocks),
        }
    }

    /// Compresses blocks of several messages, side by side where this CPU can.
    pub(crate) fn compress_each<'a>(self, jobs: impl Iterator<Item = Job<'a>>) {
        let jobs: Vec<_> = jobs.filter(|job| !job.blocks.is_empty()).collect();
        let left = match self.0 {
            #[cfg(target_arch = "x86_64")]
            Instructions::Sha => compress_in_lanes!(jobs, sha_instructions),
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx512 => {
                let few = compress_in_lanes!(jobs, avx512);
                compress_in_lanes!(few, four_lanes)
            }
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx2 => compress_in_lanes!(jobs, avx2),
            _ => jobs,
        };
        left.into_iter().for_each(|job| self.compress(job));
    }
}
