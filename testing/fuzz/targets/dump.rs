#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    rdb_properties::dump(input);
});
