//! Removes `:authority` from a header block in HPACK (RFC 7541), without decoding any string.
//!
//! A field can name `:authority` in three ways: by its static index, by a literal name, or by the index of an earlier
//! one in the dynamic table. The server never sees those entries, so the indices of the others are lowered.
//!
//! Invariant: the server's table has the same capacity and fewer insertions, so it has every other entry for as long as
//! the client's does. That is why no sizes are needed here.

/// The index of `:authority` in the static table.
const AUTHORITY_INDEX: usize = 1;

/// The index of the newest entry of the dynamic table.
const NEWEST_INDEX: usize = 62;

const AUTHORITY: &[u8] = b":authority";

/// A string has only one Huffman encoding, because its padding is prescribed (section 5.2).
const AUTHORITY_HUFFMAN: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";

/// Which entries of the client's dynamic table are an `:authority`, with the newest in the lowest bit. The table has
/// 4,096 bytes at most, and an entry takes more than 32 (section 4.1).
#[derive(Default)]
pub(super) struct Table(u128);

impl Table {
    /// Returns the connection's next header block without `:authority`, or `None` if it is malformed.
    pub(super) fn remove_authority(&mut self, mut block: &[u8]) -> Option<Vec<u8>> {
        let mut output = Vec::with_capacity(block.len());
        while let Some(&first) = block.first() {
            // The representations of section 6, by the mask of the integer in their first byte.
            let (mask, has_value, is_inserted) = match first {
                0x80..=0xff => (0x7f, false, false),
                0x40..=0x7f => (0x3f, true, true),
                0x20..=0x3f => {
                    write_integer(&mut output, 0x20, 0x1f, read_integer(&mut block, 0x1f)?);
                    continue;
                }
                0x00..=0x1f => (0x0f, true, false),
            };
            let index = read_integer(&mut block, mask)?;
            let name = if has_value && index == 0 { Some(Text::read(&mut block)?) } else { None };
            let value = if has_value { Some(Text::read(&mut block)?) } else { None };

            let (is_authority, server_index) = self.look_up(index)?;
            let is_authority = is_authority || name.as_ref().is_some_and(Text::is_authority);
            if !is_authority {
                write_integer(&mut output, first & !mask, mask, server_index);
                name.iter().chain(&value).for_each(|text| text.write(&mut output));
            }
            if is_inserted {
                self.0 = self.0 << 1 | u128::from(is_authority);
            }
        }
        Some(output)
    }

    /// Returns whether the client's index names `:authority`, and the server's index for the same entry.
    fn look_up(&self, index: usize) -> Option<(bool, usize)> {
        let Some(age) = index.checked_sub(NEWEST_INDEX) else { return Some((index == AUTHORITY_INDEX, index)) };
        let entry = 1_u128.checked_shl(age.try_into().ok()?)?;
        let newer_authorities = (self.0 & (entry - 1)).count_ones() as usize;
        Some((self.0 & entry != 0, index - newer_authorities))
    }
}

/// A string as it was sent (section 5.2).
struct Text<'a> {
    is_huffman: bool,
    bytes: &'a [u8],
}

impl<'a> Text<'a> {
    fn read(input: &mut &'a [u8]) -> Option<Self> {
        let is_huffman = *input.first()? >= 0x80;
        let length = read_integer(input, 0x7f)?;
        Some(Self { is_huffman, bytes: input.split_off(..length)? })
    }

    fn write(&self, output: &mut Vec<u8>) {
        write_integer(output, if self.is_huffman { 0x80 } else { 0 }, 0x7f, self.bytes.len());
        output.extend_from_slice(self.bytes);
    }

    fn is_authority(&self) -> bool {
        self.bytes == if self.is_huffman { AUTHORITY_HUFFMAN } else { AUTHORITY }
    }
}

/// Reads an integer that begins in the bits of `mask` (section 5.1). It may end with any number of zero groups.
fn read_integer(input: &mut &[u8], mask: u8) -> Option<usize> {
    let prefix = *input.split_off_first()? & mask;
    let (mut value, mut weight, mut continues) = (usize::from(prefix), 1_usize, prefix == mask);
    while continues {
        let group = *input.split_off_first()?;
        value = value.checked_add(weight.checked_mul(usize::from(group & 0x7f))?)?;
        (weight, continues) = (weight.saturating_mul(0x80), group >= 0x80);
    }
    Some(value)
}

/// Writes an integer in its shortest form. `flags` has the other bits of the first byte.
pub(super) fn write_integer(output: &mut Vec<u8>, flags: u8, mask: u8, value: usize) {
    let Some(mut rest) = value.checked_sub(usize::from(mask)) else { return output.push(flags | value as u8) };
    output.push(flags | mask);
    while rest >= 0x80 {
        output.push(0x80 | (rest & 0x7f) as u8);
        rest >>= 7;
    }
    output.push(rest as u8);
}
