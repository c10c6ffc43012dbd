//! The part of CBOR that transactions and key records use, written exactly as serde writes it. `encoding.rs` uses it.

// CBOR's major types.
const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1 << 5;
pub(super) const BYTES: u8 = 2 << 5;
const TEXT: u8 = 3 << 5;
pub(super) const ARRAY: u8 = 4 << 5;
const MAP: u8 = 5 << 5;
const SIMPLE: u8 = 7 << 5;

/// The simple value `false`. The next one is `true`.
const FALSE: u64 = 20;

/// The bits of an item's first byte that hold a small number, or the width of a larger one.
const SMALL: u8 = 0x1f;

/// A value in a transaction or a record. The macro `fields!` implements this for structs.
pub(super) trait Item: Sized {
    fn write(&self, out: &mut Writer);

    fn read(from: &mut Reader<'_>) -> Option<Self>;
}

impl Item for i64 {
    fn write(&self, out: &mut Writer) {
        out.number(*self);
    }

    fn read(from: &mut Reader<'_>) -> Option<Self> {
        from.number()
    }
}

impl Item for bool {
    fn write(&self, out: &mut Writer) {
        out.head(SIMPLE, FALSE + u64::from(*self));
    }

    fn read(from: &mut Reader<'_>) -> Option<Self> {
        from.head(SIMPLE).filter(|value| (FALSE..=FALSE + 1).contains(value)).map(|value| value != FALSE)
    }
}

impl<T: Item> Item for Vec<T> {
    fn write(&self, out: &mut Writer) {
        out.head(ARRAY, self.len() as u64);
        self.iter().for_each(|item| item.write(out));
    }

    fn read(from: &mut Reader<'_>) -> Option<Self> {
        // Most lists have one item, and a longer one may not have the length that it claims.
        let length = from.head(ARRAY)?;
        let mut items = Self::with_capacity(length.min(1) as usize);
        for _ in 0..length {
            items.push(T::read(from)?);
        }
        Some(items)
    }
}

/// A variant without a value is its name.
macro_rules! names {
    ($type:ident: $($variant:ident)*) => {
        impl Item for $type {
            fn write(&self, out: &mut Writer) {
                out.name(match self { $(Self::$variant => stringify!($variant),)* });
            }

            fn read(from: &mut Reader<'_>) -> Option<Self> {
                let name = from.name()?;
                $(if name == stringify!($variant).as_bytes() { return Some(Self::$variant) })*
                None
            }
        }
    };
}
pub(super) use names;

/// A variant with a value is a map of one entry. Those after the semicolon are only written.
macro_rules! variants {
    ($type:ident: $($variant:ident)*; $($unread:ident)*) => {
        impl Item for $type {
            fn write(&self, out: &mut Writer) {
                out.map(1);
                match self {
                    $(Self::$variant(value) => out.entry(stringify!($variant), value),)*
                    $(Self::$unread(value) => out.entry(stringify!($unread), value),)*
                }
            }

            fn read(from: &mut Reader<'_>) -> Option<Self> {
                let name = from.map().filter(|entries| *entries == 1).and_then(|_| from.name())?;
                $(if name == stringify!($variant).as_bytes() { return Item::read(from).map(Self::$variant) })*
                None
            }
        }
    };
}
pub(super) use variants;

pub(super) struct Writer(pub(super) Vec<u8>);

impl Writer {
    pub(super) fn map(&mut self, entries: u64) {
        self.head(MAP, entries);
    }

    pub(super) fn entry(&mut self, name: &str, value: &impl Item) {
        self.name(name);
        value.write(self);
    }

    pub(super) fn name(&mut self, name: &str) {
        self.string(TEXT, name.as_bytes());
    }

    pub(super) fn head(&mut self, major: u8, number: u64) {
        let (small, width) = match number {
            0..24 => return self.0.push(major | number as u8),
            24..=0xff => (24, 1),
            0x100..=0xffff => (25, 2),
            0x1_0000..=0xffff_ffff => (26, 4),
            _ => (27, 8),
        };
        self.0.push(major | small);
        self.0.extend_from_slice(&number.to_be_bytes()[8 - width..]);
    }

    pub(super) fn number(&mut self, number: i64) {
        let (major, magnitude) = if number < 0 { (NEGATIVE, !number) } else { (UNSIGNED, number) };
        self.head(major, magnitude.cast_unsigned());
    }

    pub(super) fn string(&mut self, major: u8, bytes: &[u8]) {
        self.head(major, bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }
}

pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    /// Returns the number of entries.
    pub(super) fn map(&mut self) -> Option<u64> {
        self.head(MAP)
    }

    pub(super) fn name(&mut self) -> Option<&'a [u8]> {
        self.string(TEXT)
    }

    pub(super) fn head(&mut self, major: u8) -> Option<u64> {
        match self.0.split_off_first().filter(|first| *first & !SMALL == major)? & SMALL {
            small @ 0..24 => Some(small.into()),
            small @ 24..28 => {
                let bytes = self.0.split_off(..1_usize << (small - 24))?;
                Some(bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
            }
            _ => None,
        }
    }

    pub(super) fn number(&mut self) -> Option<i64> {
        let is_negative = self.0.first()? & !SMALL == NEGATIVE;
        let magnitude = i64::try_from(self.head(if is_negative { NEGATIVE } else { UNSIGNED })?).ok()?;
        Some(if is_negative { !magnitude } else { magnitude })
    }

    pub(super) fn string(&mut self, major: u8) -> Option<&'a [u8]> {
        let length = usize::try_from(self.head(major)?).ok()?;
        self.0.split_off(..length)
    }
}
