//! Points and areas on a sphere, and Redis's 52-bit geohash, which interleaves the bits of a grid's column and row.

use std::collections::BTreeSet;
use std::ops::Range;

/// The constants of Redis.
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
const MAX_LATITUDE: f64 = 85.051_128_78;
const BITS: u32 = 26;
const CELLS: f64 = (1 << BITS) as f64;
/// A search covers its area with at most this many squares along each axis.
const SQUARES: i64 = 4;

/// In degrees.
#[derive(Clone, Copy)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

/// The cell of an angle on an axis from `-limit` to `limit`. The limit itself is just past the last cell.
fn cell(angle: f64, limit: f64) -> i64 {
    ((angle + limit) / (2.0 * limit) * CELLS).floor() as i64
}

fn interleave(column: i64, row: i64) -> u64 {
    (0..=BITS)
        .map(|bit| ((column as u64 >> bit & 1) << 1 | (row as u64 >> bit & 1)) << (2 * bit))
        .sum()
}

impl Point {
    pub(super) fn new(longitude: f64, latitude: f64) -> Option<Point> {
        (longitude.abs() <= 180.0 && latitude.abs() <= MAX_LATITUDE)
            .then_some(Point { longitude, latitude })
    }

    /// The centre of a score's cell.
    pub(super) fn of_score(score: f64) -> Point {
        let centre = |bits: u64, limit: f64| {
            let cell: u64 = (0..32).map(|bit| (bits >> (2 * bit) & 1) << bit).sum();
            let edge = |cell: u64| cell as f64 / CELLS * (2.0 * limit) - limit;
            ((edge(cell) + edge(cell + 1)) / 2.0).clamp(-limit, limit)
        };
        Point {
            longitude: centre(score as u64 >> 1, 180.0),
            latitude: centre(score as u64, MAX_LATITUDE),
        }
    }

    pub(super) fn score(self) -> u64 {
        interleave(cell(self.longitude, 180.0), cell(self.latitude, MAX_LATITUDE))
    }

    /// The standard geohash, whose grid reaches the poles.
    pub(super) fn text(self) -> String {
        let bits = interleave(cell(self.longitude, 180.0), cell(self.latitude, 90.0));
        let digits = (1..=10).map(|at| (bits >> (2 * BITS - 5 * at) & 31) as usize).chain([0]);
        digits.map(|digit| char::from(b"0123456789bcdefghjkmnpqrstuvwxyz"[digit])).collect()
    }

    /// In metres, by the haversine formula.
    pub(super) fn distance(self, other: Point) -> f64 {
        let sine = |from: f64, to: f64| ((to.to_radians() - from.to_radians()) / 2.0).sin();
        let (north, east) =
            (sine(self.latitude, other.latitude), sine(self.longitude, other.longitude));
        let narrowing = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        2.0 * EARTH_RADIUS_M * (north * north + narrowing * east * east).sqrt().min(1.0).asin()
    }

    /// The direction of the sum of the points' vectors.
    pub(super) fn centroid(points: &[Point]) -> Point {
        let (mut x, mut y, mut z) = (0.0, 0.0, 0.0);
        for (east, north) in
            points.iter().map(|it| (it.longitude.to_radians(), it.latitude.to_radians()))
        {
            (x, y, z) =
                (x + north.cos() * east.cos(), y + north.cos() * east.sin(), z + north.sin());
        }
        Point {
            longitude: f64::atan2(y, x).to_degrees(),
            latitude: f64::atan2(z, f64::hypot(x, y)).to_degrees(),
        }
    }
}

/// An area around a centre. Lengths are in metres.
pub(super) enum Shape {
    Circle(f64),
    Box { width: f64, height: f64 },
    Polygon(Vec<Point>),
}

impl Shape {
    pub(super) fn contains(&self, centre: Point, point: Point) -> bool {
        let corner = Point { longitude: centre.longitude, ..point };
        match self {
            Shape::Circle(radius) => centre.distance(point) <= *radius,
            Shape::Box { width, height } => {
                corner.distance(centre) <= height / 2.0 && corner.distance(point) <= width / 2.0
            }
            Shape::Polygon(corners) => {
                // A ray from an inner point to the east crosses an odd number of edges.
                let crosses = |(a, b): &(&Point, &Point)| {
                    let share = (point.latitude - a.latitude) / (b.latitude - a.latitude);
                    (a.latitude > point.latitude) != (b.latitude > point.latitude)
                        && point.longitude < a.longitude + share * (b.longitude - a.longitude)
                };
                corners.iter().zip(corners.iter().cycle().skip(1)).filter(crosses).count() % 2 == 1
            }
        }
    }

    /// The most degrees by which the longitude and the latitude of an inner point differ from the centre's.
    fn reach(&self, centre: Point) -> (f64, f64) {
        let (east_m, north_m) = match self {
            Shape::Circle(radius) => (*radius, *radius),
            Shape::Box { width, height } => (width / 2.0, height / 2.0),
            Shape::Polygon(corners) => {
                let most = |of: fn(&Point) -> f64| {
                    corners.iter().map(|it| (of(it) - of(&centre)).abs()).fold(0.0, f64::max)
                };
                return (most(|it| it.longitude), most(|it| it.latitude));
            }
        };
        let north = (north_m / EARTH_RADIUS_M).to_degrees().min(180.0);
        let narrowest = (centre.latitude.abs() + north).min(MAX_LATITUDE).to_radians().cos();
        ((2.0 * (east_m / EARTH_RADIUS_M / 2.0 / narrowest).min(1.0).asin()).to_degrees(), north)
    }

    /// Disjoint ranges of scores that cover the area, in order.
    pub(super) fn score_ranges(&self, centre: Point) -> impl Iterator<Item = Range<u64>> {
        let (east, north) = self.reach(centre);
        let span = |middle: f64, reach: f64, limit| {
            (cell(middle - reach, limit) - 1, cell(middle + reach, limit) + 1)
        };
        let (columns, rows) =
            (span(centre.longitude, east, 180.0), span(centre.latitude, north, MAX_LATITUDE));
        let fits = |shift: &u32| {
            [columns, rows].iter().all(|(first, last)| (last >> shift) - (first >> shift) < SQUARES)
        };
        let shift = (0..BITS).find(fits).unwrap_or(BITS);
        let (count, mut squares) = (1 << (BITS - shift), BTreeSet::new());
        for row in (rows.0 >> shift).max(0)..=(rows.1 >> shift).min(count) {
            for column in (columns.0 >> shift..=columns.1 >> shift).map(|it| it.rem_euclid(count)) {
                // The longitudes -180 and 180 are in different columns.
                squares.extend(
                    [column, if column == 0 { count } else { column }]
                        .map(|it| interleave(it, row)),
                );
            }
        }
        squares.into_iter().map(move |square| square << (2 * shift)..(square + 1) << (2 * shift))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn the_ranges_hold_every_point_of_an_area_once_also_at_the_edges_of_the_map() {
        let (rng, mut inside) = (&mut rand::rngs::StdRng::seed_from_u64(0), 0);
        for _ in 0..10_000 {
            let (x, y, spread) = (
                rng.random_range(-190.0..190.0),
                rng.random_range(-90.0..90.0),
                10_f64.powf(rng.random_range(-6.0..2.7)),
            );
            let [centre, point] = [(); 2].map(|()| {
                let mut near = |angle: f64, limit: f64| {
                    (angle + rng.random_range(-spread..spread)).clamp(-limit, limit)
                };
                Point::new(near(x, 180.0), near(y, MAX_LATITUDE)).unwrap()
            });
            let stored = Point::of_score(point.score() as f64);
            let radius = centre.distance(stored);
            for shape in [Shape::Circle(radius), Shape::Box { width: 2.0 * radius, height: radius }]
                .iter()
                .filter(|it| it.contains(centre, stored))
            {
                assert_eq!(
                    shape.score_ranges(centre).filter(|it| it.contains(&point.score())).count(),
                    1
                );
                inside += 1;
            }
        }
        assert!(inside > 11_000);
    }
}
