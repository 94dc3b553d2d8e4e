//! HyperLogLog sketches, with the hash and the stored form of Redis, so that values move between the two.
//!
//! ```text
//! sketch   "HYLL", 0 for dense or 1 for sparse, three zeros, cached count u64, registers
//! dense    six bits for each register, lowest first
//! sparse   runs of 00nnnnnn or 01nnnnnn nnnnnnnn: n + 1 zeros; 1vvvvvnn: n + 1 registers that hold v + 1
//! ```
//!
//! The cached count is little endian, and its top bit marks it as outdated.
//!
//! Invariant: [`Sketch::encode`] depends only on the registers and on whether the sketch was dense, so replicas store equal bytes.

use bytes::Bytes;

const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// The bits of a hash that decide a register's value.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
/// The default of Redis's `hll-sparse-max-bytes`.
const MAX_SPARSE_BYTES: usize = 3000;
const MAX_SPARSE_VALUE: u8 = 32;

/// An estimate of a set's size, with a standard error of 0.81%.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sketch {
    registers: Vec<u8>,
    is_dense: bool,
}

impl Default for Sketch {
    fn default() -> Sketch {
        Sketch { registers: vec![0; REGISTERS], is_dense: false }
    }
}

/// Whether a string has the header of a sketch. Its registers may still be corrupt.
pub fn is_sketch(value: &[u8]) -> bool {
    match value.strip_prefix(b"HYLL") {
        Some([0, ..]) => value.len() == DENSE_BYTES,
        Some([1, ..]) => value.len() >= HEADER_BYTES,
        _ => false,
    }
}

impl Sketch {
    /// Returns `None` for anything but a valid sketch.
    pub fn decode(value: &[u8]) -> Option<Sketch> {
        let body = is_sketch(value).then(|| &value[HEADER_BYTES..])?;
        let (is_dense, mut registers) = (value[4] == 0, Vec::with_capacity(REGISTERS));
        if is_dense {
            for [low, middle, high] in body.as_chunks().0 {
                let bits = u32::from_le_bytes([*low, *middle, *high, 0]);
                registers.extend([0, 6, 12, 18].map(|shift| (bits >> shift) as u8 & 63));
            }
            return Some(Sketch { registers, is_dense });
        }
        let mut codes = body.iter().map(|byte| usize::from(*byte));
        while let Some(code) = codes.next() {
            let (value, run) = match code >> 6 {
                0 => (0, code),
                1 => (0, (code & 63) << 8 | codes.next()?),
                _ => ((code >> 2 & 31) as u8 + 1, code & 3),
            };
            registers.resize(Some(registers.len() + run + 1).filter(|it| *it <= REGISTERS)?, value);
        }
        (registers.len() == REGISTERS).then_some(Sketch { registers, is_dense })
    }

    /// The stored form, which is sparse while that is small.
    pub fn encode(&self) -> Bytes {
        self.sparse().unwrap_or_else(|| self.dense()).into()
    }

    fn sparse(&self) -> Option<Vec<u8>> {
        let mut out = (!self.is_dense).then(|| header(1))?;
        for run in self.registers.chunk_by(u8::eq) {
            match (run[0], run.len()) {
                (0, length @ ..=64) => out.push(length as u8 - 1),
                (0, length) => out.extend((0x4000 | (length as u16 - 1)).to_be_bytes()),
                (value @ ..=MAX_SPARSE_VALUE, _) => {
                    out.extend(
                        run.chunks(4).map(|it| 0x80 | (value - 1) << 2 | (it.len() as u8 - 1)),
                    );
                }
                _ => return None,
            }
        }
        (out.len() <= MAX_SPARSE_BYTES).then_some(out)
    }

    fn dense(&self) -> Vec<u8> {
        let mut out = header(0);
        for four in self.registers.as_chunks::<4>().0 {
            let bits = four.iter().rfold(0, |bits: u32, value| bits << 6 | u32::from(*value));
            out.extend_from_slice(&bits.to_le_bytes()[..3]);
        }
        out
    }

    /// Adds an element, and returns whether that has changed the sketch.
    pub fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur_64a(element);
        let rank = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() as u8 + 1;
        let register = &mut self.registers[hash as usize % REGISTERS];
        std::mem::replace(register, rank.max(*register)) < rank
    }

    /// Adds the elements of another sketch.
    pub fn merge(&mut self, other: &Sketch) {
        self.is_dense |= other.is_dense;
        self.registers
            .iter_mut()
            .zip(&other.registers)
            .for_each(|(own, other)| *own = *other.max(own));
    }

    /// The registers that are higher than in `earlier`.
    pub(crate) fn raised_since(&self, earlier: &Sketch) -> Sketch {
        let pairs = self.registers.iter().zip(&earlier.registers);
        Sketch {
            registers: pairs.map(|(new, old)| if new > old { *new } else { 0 }).collect(),
            is_dense: false,
        }
    }

    /// The number of distinct elements, by Otmar Ertl's improved raw estimator, which Redis uses too.
    pub fn count(&self) -> u64 {
        let (mut histogram, all) = ([0.0; 64], REGISTERS as f64);
        self.registers.iter().for_each(|value| histogram[usize::from(*value)] += 1.0);
        let saturated = all * tau(1.0 - histogram[RANK_BITS + 1] / all);
        let sum =
            histogram[1..=RANK_BITS].iter().rfold(saturated, |sum, count| (sum + count) / 2.0);
        let alpha = 0.5 / std::f64::consts::LN_2;
        ((alpha * all * all / (sum + all * sigma(histogram[0] / all))).round() as i64)
            .unsigned_abs()
    }
}

fn header(encoding: u8) -> Vec<u8> {
    [&b"HYLL"[..], &[encoding, 0, 0, 0], &(1_u64 << 63).to_le_bytes()].concat()
}

/// The correction for empty registers: x plus the sum of x^(2^k) * 2^(k-1).
fn sigma(x: f64) -> f64 {
    let powers = std::iter::successors(Some(x * x), |it| Some(it * it));
    powers.zip(0..64).fold(x, |sum, (power, k)| sum + power * 2_f64.powi(k))
}

/// The correction for saturated registers: a third of 1 - x less the sum of (1 - x^(2^-k))^2 * 2^-k.
fn tau(x: f64) -> f64 {
    let roots = std::iter::successors(Some(x.sqrt()), |it| Some(it.sqrt()));
    roots.zip(1..64).fold(1.0 - x, |sum, (root, k)| sum - (1.0 - root).powi(2) * 2_f64.powi(-k))
        / 3.0
}

/// MurmurHash64A, with Redis's seed.
fn murmur_64a(data: &[u8]) -> u64 {
    let multiply = |bits: u64| bits.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let shift = |bits: u64| bits ^ bits >> 47;
    let (words, tail) = data.as_chunks();
    let words = words.iter().map(|word| multiply(shift(multiply(u64::from_le_bytes(*word)))));
    let tail = tail.iter().rev().map(|byte| u64::from(*byte)).reduce(|bits, byte| bits << 8 | byte);
    let start = 0xadc8_3b19 ^ multiply(data.len() as u64);
    shift(multiply(shift(words.chain(tail).fold(start, |hash, word| multiply(hash ^ word)))))
}
