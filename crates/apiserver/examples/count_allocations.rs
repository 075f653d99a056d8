//! The API server with an allocator that counts, for the tests of what a request costs.
//!
//! It writes the number of allocations so far for each line of its standard input.

use std::alloc::System;
use std::process::ExitCode;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

fn main() -> ExitCode {
    std::thread::spawn(|| {
        for _line in std::io::stdin().lines().map_while(Result::ok) {
            let stats = ALLOCATOR.stats();
            daemon::outln!("{}", stats.allocations + stats.reallocations);
        }
    });

    apiserver::main()
}
