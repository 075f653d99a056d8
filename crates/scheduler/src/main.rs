//! The `ironclad-scheduler` daemon.

/// API objects are trees of small, short-lived allocations. With glibc's allocator they cost a
/// quarter of the CPU time.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    scheduler::main()
}
