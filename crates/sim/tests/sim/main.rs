//! Simulations of whole clusters: scripts, fixed seeds and injected bugs.

mod catalog;
mod catch_up;
mod exemptions;
mod injected_bugs;
mod leaderless;
mod past_bugs;
mod pinned;
mod quotas;
mod rare_seeds;
mod scripts;
mod seeds;
mod shell_bugs;
mod slow_move;
mod subjects;

/// The server's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
