//! The Rabin fingerprint by which `rustic_core` finds the ends of chunks.
//!
//! `rustic_core` makes a new hasher for each file. The original crate then spends 0.4 ms on its tables, although only
//! files above 512 KiB are hashed at all. Here the tables are made at their first use. The hashes must stay those of
//! the original, or a backup would share no chunk of a large file with earlier ones.

/// A polynomial over GF(2), with one bit for each coefficient.
pub type Polynom64 = u64;

pub trait Polynom {
    /// The degree of zero is -1.
    fn degree(&self) -> i32;

    #[must_use]
    fn modulo(&self, divisor: &Self) -> Self;
}

impl Polynom for Polynom64 {
    fn degree(&self) -> i32 {
        self.checked_ilog2().map_or(-1, u32::cast_signed)
    }

    fn modulo(&self, divisor: &Self) -> Self {
        let shifts = (0..=self.degree() - divisor.degree()).rev();
        shifts.fold(*self, |rest, shift| rest.min(rest ^ (divisor << shift)))
    }
}

pub trait RollingHash64 {
    /// Begins a new hash with all bytes of a window but one. It must be called before [`Self::slide`].
    fn reset_and_prefill_window(&mut self, bytes: &mut impl Iterator<Item = u8>);

    /// Replaces the oldest byte of the window.
    fn slide(&mut self, byte: u8);
}

const WINDOW_BYTES: usize = 64;

pub struct Rabin64 {
    pub hash: Polynom64,
    divisor: Polynom64,
    top_byte_shift: i32,
    window: [u8; WINDOW_BYTES],
    position: usize,
    has_tables: bool,
    /// What each byte contributes to the hash when it is the oldest in the window.
    contributions: [Polynom64; 256],
    /// For each byte that a shift pushes beyond the divisor's degree, what replaces it with its remainder.
    reductions: [Polynom64; 256],
}

impl Rabin64 {
    /// # Panics
    /// The window has another size than restic's.
    #[must_use]
    pub fn new_with_polynom(window_bits: u32, divisor: &Polynom64) -> Self {
        assert_eq!(window_bits, WINDOW_BYTES.ilog2());
        Self {
            hash: 0,
            divisor: *divisor,
            top_byte_shift: divisor.degree() - 8,
            window: [0; WINDOW_BYTES],
            position: 0,
            has_tables: false,
            contributions: [0; 256],
            reductions: [0; 256],
        }
    }

    fn make_tables(&mut self) {
        self.reductions = std::array::from_fn(|byte| {
            let overflow = (byte as Polynom64) << self.divisor.degree();
            overflow ^ overflow.modulo(&self.divisor)
        });
        self.contributions =
            std::array::from_fn(|byte| (1..WINDOW_BYTES).fold(byte as Polynom64, |hash, _| self.append(hash, 0)));
        self.has_tables = true;
    }

    #[inline]
    fn append(&self, hash: Polynom64, byte: u8) -> Polynom64 {
        let top_byte = (hash >> self.top_byte_shift) as u8;
        (hash << 8 | Polynom64::from(byte)) ^ self.reductions[usize::from(top_byte)]
    }
}

impl RollingHash64 for Rabin64 {
    fn reset_and_prefill_window(&mut self, bytes: &mut impl Iterator<Item = u8>) {
        if !self.has_tables {
            self.make_tables();
        }
        self.hash = 0;
        self.window.fill(0);
        bytes.take(WINDOW_BYTES - 1).for_each(|byte| self.slide(byte));
    }

    #[inline]
    fn slide(&mut self, byte: u8) {
        self.position = (self.position + 1) % WINDOW_BYTES;
        let oldest = std::mem::replace(&mut self.window[self.position], byte);
        self.hash = self.append(self.hash ^ self.contributions[usize::from(oldest)], byte);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hashes_are_those_that_the_original_has_printed() {
        let mut hasher = Rabin64::new_with_polynom(6, &0x003d_a335_8b4d_c173);
        let mut bytes = (0..=u8::MAX).cycle().step_by(7);
        for (count, expected) in
            [(0, 0x17_3374_c4dc_6cba), (1, 0x18_df0e_c84f_5223), (40, 0x11_57c1_55e7_0f1c), (1000, 0x5_ac3d_0a14_3678)]
        {
            hasher.reset_and_prefill_window(&mut bytes);
            bytes.by_ref().take(count).for_each(|byte| hasher.slide(byte));
            assert_eq!(hasher.hash, expected, "after {count} bytes");
        }
    }
}
