//! Tests the encodings that Valkey 9 does not write. The differential tests cover those that it does.

use super::*;

fn shown(body: &[u8]) -> io::Result<String> {
    shown_payload(15, body)
}

fn shown_payload(version: u16, body: &[u8]) -> io::Result<String> {
    let payload = Payload::seal(body.to_vec(), Version(version));
    shown_value(|visit| Payload::open(&payload, 1000).unwrap().value(visit))
}

fn shown_file(magic: &str, body: &[u8]) -> io::Result<Vec<String>> {
    let file = [magic.as_bytes(), body, b"\xff", &[0; 8]].concat();
    let (mut reader, mut keys) = (FileReader::new(&file[..], 1000)?, Vec::new());
    while let Some(Item::Key { name, expires_at_ms, .. }) = reader.item()? {
        let value = shown_value(|visit| reader.value(visit))?;
        keys.push(format!("{}@{expires_at_ms}: {value}", name.escape_ascii()));
    }
    Ok(keys)
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: io::Result<T>, why: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(why), "{error}");
}

fn shown_value(read: impl FnOnce(Visit) -> io::Result<Contents>) -> io::Result<String> {
    let mut words = Vec::new();
    let contents = read(&mut |element| {
        words.push(match element {
            Element::Item(it) => it.escape_ascii().to_string(),
            Element::Field { name, value, expires_at_ms } => {
                format!("{}={}@{expires_at_ms}", name.escape_ascii(), value.escape_ascii())
            }
            Element::Scored { member, score } => format!("{}={score}", member.escape_ascii()),
            Element::Pending { id, consumer, .. } => format!("{id}@{}", consumer.escape_ascii()),
            _ => "-".to_owned(),
        });
        Ok(())
    })?;
    Ok(if let Contents::Skipped(why) = contents { why } else { words.join(" ") })
}

#[test]
fn old_and_new_encodings_of_redis_are_read_and_no_truncation_is() {
    let ziplist =
        b"\x19\x19\0\0\0\x16\0\0\0\x04\0\0\x01a\x03\xf0\xfe\xff\xff\x05\xc0\x01\x01\x04\xf3\xff";
    let id = &[0, 0, 0, 0, 0, 0, 0, 1].repeat(2)[..];
    let cases: [(&[&[u8]], &str); 12] = [
        (&[b"\x03\x02\x01a\x031.5\x01b\xff"], "a=1.5 b=-inf"),
        (&[b"\x09\x09\x01\x01a\x01\x02bxx\xff"], "a=b@0"),
        (&[b"\x0a", ziplist], "a -2 257 2"),
        (&[b"\x0c", ziplist], "a=-2 257=2"),
        (&[b"\x0d", ziplist], "a=-2@0 257=2@0"),
        (&[b"\x0e\x02", ziplist, ziplist], "a -2 257 2 a -2 257 2"),
        (&[b"\x18\x64\0\0\0\0\0\0\0\x02\x03\x01a\x01b\0\x01c\x01d"], "a=b@102 c=d@0"),
        (&[b"\x19\x64\0\0\0\0\0\0\0\x0f\x0f\0\0\0\x03\0\x81a\x02\x81b\x02\x64\x01\xff"], "a=b@100"),
        (
            &[
                b"\x1b\0\0\x01\x01\0\0\0\0\x01\x01\x01g\x01\x01\x01\x01",
                id,
                &[0; 8],
                b"\x01\0\x01",
                id,
                b"@d@d\x01\x01p\x01\x01i\x01\x01\x01\0",
            ],
            "- - 1-1@",
        ),
        (
            &[b"\x07\x81\xbd\xe7-\xa2\xbb\x1e\xb4\0\x02\x02\x05\x01e\0"],
            "FlareDB does not have the type vectorset",
        ),
        (&[b"\x1c\x01\x01\0\0\x03\x01x"], "FlareDB does not have the type array"),
        (
            &[b"\x10\xc3\x01\x80\xff\xff\xff\xff\0"],
            "it holds 4294967295 bytes in one string, which exceeds limits.max_value",
        ),
    ];
    for (parts, expected) in cases {
        let body = parts.concat();
        assert_eq!(shown(&body).unwrap(), expected);
        assert!((0..body.len()).all(|length| shown(&body[..length]).is_err()), "{expected}");
    }
}

#[test]
fn a_length_that_the_input_cannot_hold_is_an_error() {
    for code in 0..=u8::MAX {
        assert!(shown(&[&[code, 0x81][..], &[0x7f; 8], b"\x01a"].concat()).is_err(), "{code}");
    }
}

#[test]
fn a_file_with_any_byte_changed_or_missing_or_with_keys_after_its_end_is_rejected() {
    let mut writer = FileWriter::new(Version::REDIS_7);
    put_library(&mut writer.buffer, b"code");
    writer.select(3);
    writer.key(b"key", 0, 77);
    put_string(&mut writer.buffer, b"value");
    let read = |file: &[u8]| -> io::Result<Vec<_>> {
        let (mut reader, mut keys) = (FileReader::new(file, 100)?, Vec::new());
        while let Some(item) = reader.item()? {
            if let Item::Key { database, expires_at_ms, .. } = item {
                keys.push((database, expires_at_ms, reader.value(&mut |_| Ok(()))?));
            }
        }
        Ok(keys)
    };
    let file = writer.finish();
    assert_eq!(read(&file).unwrap(), [(3, 77, Contents::String("value".into()))]);
    for at in 0..file.len() {
        let changed = [&file[..at], &[file[at] ^ 1], &file[at + 1..]].concat();
        assert!(read(&changed).is_err() && read(&file[..at]).is_err(), "{at}");
    }
    for (tail, has_keys) in [
        (&file[..], true),
        (b"*2\r\n$6\r\nSELECT", true),
        (b"#TS:1", true),
        (&file[9..], false),
        (&[b'a'; 40], false),
    ] {
        assert_eq!(read(&[&file, tail].concat()).is_err(), has_keys, "{tail:?}");
    }
}

#[test]
fn hints_before_a_key_are_skipped_and_its_expiry_is_kept() {
    let hints: [(_, &[u8]); 4] = [
        ("REDIS0012", b"\x6b\x05"),
        ("REDIS0012", b"\x6b\x80\x01\x02\x03\x04"),
        ("REDIS0012", b"\x79\x7f\xff"),
        ("REDIS0017", b"\xf1"),
    ];
    for (magic, hint) in hints {
        let body = [hint, b"\xfd\x02\0\0\0", hint, b"\x01\x01k\x01\x01a"].concat();
        assert!(is_file(&[magic.as_bytes(), &body].concat()));
        assert_eq!(shown_file(magic, &body).unwrap(), ["k@2000: a"]);
    }
    assert!(!is_file(b"REDIS0012key,value\n") && !is_file(b"REDIS2024year,value\n"));
}

#[test]
fn a_version_is_read_up_to_a_type_or_opcode_that_is_unknown_in_it() {
    let cases: [(_, _, _, &[u8]); 6] = [
        ("REDIS0014", "Redis", 14, &[6, 8, 29, 32, 101, 241, 242, 246]),
        ("REDIS0016", "Redis", 16, &[33]),
        ("REDIS0017", "Redis", 17, &[33, 34, 35, 36]),
        ("REDIS0019", "Redis", 19, &[37, 240]),
        ("VALKEY080", "Valkey", 80, &[24, 25, 26, 27, 28, 29, 30, 31, 32, 107, 121, 241]),
        ("VALKEY081", "Valkey", 81, &[23, 242]),
    ];
    for (magic, server, version, codes) in cases {
        assert_eq!(shown_file(magic, b"\x01\x01k\x01\x01a").unwrap(), ["k@0: a"]);
        for &code in codes {
            let why = format!("{code} of {server} format version {version}. Import from the run");
            assert_fails(shown_file(magic, &[code]), &why);
            assert_fails(shown_payload(version, &[code]), &why);
        }
    }
}

#[test]
fn the_magic_of_a_file_selects_the_layout_of_type_22() {
    let redis = shown_file("REDIS0080", b"\x16\x01k\x01\x09\x01a\x01b");
    let valkey = shown_file("VALKEY080", b"\x16\x01k\x01\x01a\x01b\x09\0\0\0\0\0\0\0");
    assert_eq!([redis.unwrap(), valkey.unwrap()], [["k@0: a=b@9"]; 2]);
}

/// Template 7, with the fields `5` and `a`.
const TEMPLATE: &[u8] = b"\xf2\x07\x02\xc0\x05\x01a";
/// A listpack of the id 7 and the values `x` and `9`.
const PACKED_VALUES: &[u8] = b"\x0e\x0e\0\0\0\x03\0\x07\x01\x81x\x02\x09\x01\xff";
const PLAIN_VALUES: &[u8] = b"\x01x\xc0\x09";

#[test]
fn a_hash_with_an_inline_template_is_read() {
    for names in [&b"\0\x0c\x0c\0\0\0\x02\0\x05\x01\x81a\x02\xff"[..], b"\x01\x02\xc0\x05\x01a"] {
        for (code, values) in [(29, PACKED_VALUES), (31, PLAIN_VALUES)] {
            let body = [&[code], names, values].concat();
            assert_eq!(shown(&body).unwrap(), "5=x@0 a=9@0");
            assert!((0..body.len()).all(|length| shown(&body[..length]).is_err()));
            // Inline templates do not add up to the memory limit.
            let keys = [&[code, 1, b'k'], names, values].concat().repeat(100);
            assert_eq!(shown_file("REDIS0015", &keys).unwrap(), ["k@0: 5=x@0 a=9@0"; 100]);
        }
    }
}

#[test]
fn the_hashes_of_all_databases_share_the_templates_of_a_file() {
    let id = b"\x81\x7f\0\0\0\0\0\0\0";
    let templates = [TEMPLATE, b"\xf2", id, b"\x01\0"].concat();
    let oversized = b"\x1e\x01j\xc3\x01\x7f\xff\0";
    let first = [oversized, &b"\x1e\x01k"[..], PACKED_VALUES].concat();
    let second = [b"\xfe\x01\x20\x01l\x07", PLAIN_VALUES, b"\x20\x01m", id, b"\x01y"].concat();
    let keys = shown_file("REDIS0015", &[templates, first, second].concat()).unwrap();
    assert!(keys[0].ends_with("exceeds limits.max_value"));
    assert_eq!(keys[1..], ["k@0: 5=x@0 a=9@0", "l@0: 5=x@0 a=9@0", "m@0: =y@0"]);
}

#[test]
fn a_template_that_is_malformed_or_does_not_match_its_hash_is_rejected() {
    let cases: [(&[&[u8]], &str); 7] = [
        (&[TEMPLATE, TEMPLATE], "7 is defined twice"),
        (&[TEMPLATE, b"\x20\x01k\x08"], "8 is not defined"),
        (&[b"\x1e\x01k", PACKED_VALUES], "7 is not defined"),
        (&[b"\xf2\x07\0"], "no fields"),
        (&[b"\xf2\x07\x01\x01a\x1e\x01k", PACKED_VALUES], "more values than fields"),
        (&[b"\xf2\x07\x03\x01a\x01b\x01c\x1e\x01k", PACKED_VALUES], "malformed"),
        (&[b"\x1f\x01k\x02"], "form 2 of Redis format version 15"),
    ];
    for (parts, why) in cases {
        assert_fails(shown_file("REDIS0015", &parts.concat()), why);
    }
}

#[test]
fn the_memory_of_templates_is_bounded() {
    let why = "exceed the memory limit of 1000 bytes. Import from the running server";
    let many = Vec::from_iter((0..8).flat_map(|id| [0xf2, id, 1, 0]));
    assert!(shown_file("REDIS0015", &many[4..]).is_ok());
    assert_fails(shown_file("REDIS0015", &many), why);
    let (empty, compressed) = (vec![0; 300], b"\xc3\x05\x41\x09\0a\xe0\xff\0".repeat(4));
    for names in [empty, compressed] {
        assert_fails(shown(&[&b"\x1f\x01\x80\xff\xff\xff\xff"[..], &names].concat()), why);
    }
}

#[test]
fn both_forms_of_a_back_length_are_read_and_the_short_one_is_written() {
    for (length, digits) in [(16_378_u32, 2), (2_097_146, 3)] {
        let text = vec![b'x'; length as usize];
        let [short, wide] = [&b"\x7f\xff\xff"[..digits], &b"\0\xff\xff\xff"[..=digits]].map(|it| {
            let body =
                [b"\x02\0\xf0", &length.to_le_bytes()[..], &text, it, b"\0\x01\xff"].concat();
            [&(body.len() as u32 + 4).to_le_bytes()[..], &body].concat()
        });
        for blob in [&short, &wide] {
            let mut items = blobs::Items::new(blobs::Layout::Listpack, blob).unwrap();
            assert!(items.item().unwrap() == text && items.number().unwrap() == 0);
            assert!(!items.has_more().unwrap());
        }
        let mut pack = blobs::Listpack::default();
        pack.text(&text);
        pack.number(0);
        assert!(pack.finish() == short);
    }
}
