//! Seeds from the golden files of the stored and wire formats.

/// Returns the bytes of golden files: a name and hexadecimal digits on each line.
pub(crate) fn decode_lines(text: &str) -> Vec<Vec<u8>> {
    let hex = |digits: &str| {
        let pairs = digits.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).expect("digits"));
        pairs.map(|pair| u8::from_str_radix(pair, 16).expect("digits")).collect()
    };
    text.lines().filter_map(|line| line.split_once(' ')).map(|(_, digits)| hex(digits)).collect()
}

macro_rules! golden {
    ($name:literal) => {
        $crate::recorded::decode_lines(include_str!(concat!(
            "../../../crates/leaseward-raft/tests/golden/",
            $name,
            ".txt"
        )))
    };
}
pub(crate) use golden;
