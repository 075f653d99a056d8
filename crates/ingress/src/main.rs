//! The `ironclad-ingress` daemon.

/// jemalloc is faster for the many small allocations of a request.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    ingress::main()
}
