//! The libFuzzer entry point of the `etcd_request` target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| ironclad_fuzz::etcd_request(data));
