//! `GEOSEARCH`, `GEOSEARCHSTORE` and the `GEORADIUS` family.

use super::super::format::{Entry, entry_of, index_key};
use super::points::{Point, Shape};
use super::set::SortedSet;
use super::{coordinates, distance_reply, parse_point, parse_score, parse_unit};
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::commands::ordered::End;
use crate::db::Db;
use crate::reply::{Outcome, Reply, err, syntax_error};
use bytes::Bytes;

/// Each candidate is compared with every edge of a polygon.
const MAX_VERTICES: usize = 10_000;

#[derive(Default)]
struct Search<'a> {
    /// The option that gave the centre, and the point. A member of a missing key has none.
    centre: Option<(&'static str, Option<Point>)>,
    /// With the length of its unit in metres.
    shape: Option<(Shape, f64)>,
    is_descending: Option<bool>,
    count: Option<usize>,
    takes_any: bool,
    /// `WITHDIST`, `WITHHASH` and `WITHCOORD`.
    extras: [bool; 3],
    store: Option<&'a Bytes>,
    stores_distances: bool,
}

fn length(text: &[u8], name: &str) -> Outcome<f64> {
    parse_score(text).or_else(|_| err(format_args!("need numeric {name}")))
}

fn circle(radius: &[u8], unit: &[u8]) -> Outcome<(Shape, f64)> {
    match length(radius, "radius")? {
        ..0.0 => err("radius cannot be negative"),
        radius => parse_unit(unit).map(|unit| (Shape::Circle(radius * unit), unit)),
    }
}

impl<'a> Search<'a> {
    fn parse(
        name: &str,
        args: &'a [Bytes],
        locate: impl Fn(&Bytes) -> Outcome<Option<Point>>,
    ) -> Outcome<Search<'a>> {
        let mut it =
            Search { store: (name == "geosearchstore").then(|| &args[1]), ..Search::default() };
        let mut rest = &args[2 + usize::from(it.store.is_some())..];
        if name.starts_with("georadius") {
            let (centre, at) = if name.contains("member") {
                (locate(&rest[0])?, 1)
            } else {
                (Some(parse_point(&rest[0], &rest[1])?), 2)
            };
            let shape = centre
                .map_or(Ok((Shape::Circle(0.0), 1.0)), |_| circle(&rest[at], &rest[at + 1]))?;
            (it.centre, it.shape, rest) = (Some(("", centre)), Some(shape), &rest[at + 2..]);
        }
        while let [option, after @ ..] = rest {
            rest = after;
            match (&*word(option), after) {
                ("withdist", _) => it.extras[0] = true,
                ("withhash", _) => it.extras[1] = true,
                ("withcoord", _) => it.extras[2] = true,
                ("any", _) => it.takes_any = true,
                (order @ ("asc" | "desc"), _) => it.is_descending = Some(order == "desc"),
                ("count", [count, after @ ..]) => match integer(count)? {
                    ..=0 => return err("COUNT must be > 0"),
                    count => (it.count, rest) = (Some(count as usize), after),
                },
                ("storedist", _) if name == "geosearchstore" => it.stores_distances = true,
                (option, _) if name.starts_with("geosearch") => {
                    rest = it.parse_area(option, after, &locate)?
                }
                (option @ ("store" | "storedist"), [key, after @ ..]) if !name.ends_with("_ro") => {
                    (it.store, it.stores_distances, rest) =
                        (Some(key), option == "storedist", after);
                }
                _ => return syntax_error(),
            }
        }
        Ok(it)
    }

    /// Parses an option that gives the centre or the shape, and returns the arguments after it.
    fn parse_area(
        &mut self,
        option: &str,
        args: &'a [Bytes],
        locate: impl Fn(&Bytes) -> Outcome<Option<Point>>,
    ) -> Outcome<&'a [Bytes]> {
        let (may_centre, rest) =
            (self.centre.is_none_or(|(given, _)| given == option), |used: usize| Ok(&args[used..]));
        match (option, args, self.shape.as_ref().map(|it| &it.0)) {
            ("frommember", [member, ..], _) if may_centre => {
                self.centre = Some(("frommember", locate(member)?));
                rest(1)
            }
            ("fromlonlat", [x, y, ..], _) if may_centre => {
                self.centre = Some(("fromlonlat", Some(parse_point(x, y)?)));
                rest(2)
            }
            ("byradius", [radius, unit, ..], None | Some(Shape::Circle(_))) => {
                self.shape = Some(circle(radius, unit)?);
                rest(2)
            }
            ("bybox", [width, height, unit, ..], None | Some(Shape::Box { .. })) => {
                let (width @ 0.0.., height @ 0.0..) =
                    (length(width, "width")?, length(height, "height")?)
                else {
                    return err("height or width cannot be negative");
                };
                let unit = parse_unit(unit)?;
                self.shape =
                    Some((Shape::Box { width: width * unit, height: height * unit }, unit));
                rest(3)
            }
            ("bypolygon", [count, numbers @ ..], None) if may_centre => {
                let count =
                    usize::try_from(integer(count).or_else(|_| err("invalid number of vertices"))?)
                        .unwrap_or(0);
                let Some(pairs @ [_, _, _, ..]) = numbers.as_chunks().0.get(..count) else {
                    return err("GEOSEARCH BYPOLYGON must have at least 3 vertices");
                };
                if count > MAX_VERTICES {
                    return err(format_args!("a polygon may have {MAX_VERTICES} vertices"));
                }
                let corners =
                    pairs.iter().map(|[x, y]| parse_point(x, y)).collect::<Outcome<Vec<_>>>()?;
                self.centre = Some(("bypolygon", Some(Point::centroid(&corners))));
                self.shape = Some((Shape::Polygon(corners), 1.0));
                rest(1 + 2 * count)
            }
            _ => syntax_error(),
        }
    }

    /// The entries in the area, with their distances in its unit.
    fn find(
        &self,
        db: &Db,
        set: &SortedSet,
        centre: Point,
        (shape, unit): &(Shape, f64),
    ) -> Outcome<Vec<(Entry, f64)>> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        let subkeys = shape
            .score_ranges(centre)
            .map(|it| index_key(it.start as f64, &[])..index_key(it.end as f64, &[]));
        for row in subkeys.flat_map(|range| set.index(db, range, End::Front)) {
            let entry = entry_of(&row?.0)?;
            let point = Point::of_score(entry.1);
            if shape.contains(centre, point) {
                bytes += entry.0.len() + size_of::<(Entry, f64)>();
                found.push((entry, centre.distance(point) / unit));
            }
            db.check_size(bytes)?;
            if self.takes_any && self.count == Some(found.len()) {
                break;
            }
        }
        if let Some(is_descending) =
            self.is_descending.or((self.count.is_some() && !self.takes_any).then_some(false))
        {
            found.sort_by(
                |(_, one), (_, other)| {
                    if is_descending { other.total_cmp(one) } else { one.total_cmp(other) }
                },
            );
        }
        found.truncate(self.count.unwrap_or(usize::MAX));
        Ok(found)
    }
}

pub(super) fn run(db: &mut Db, args: &[Bytes]) -> Outcome {
    let (name, given) = (word(&args[0]), String::from_utf8_lossy(&args[0]));
    let set = SortedSet::open(db, &args[1 + usize::from(name == "geosearchstore")])?;
    let search = Search::parse(&name, args, |member| {
        match set.as_ref().map(|it| it.score(db, member)).transpose()? {
            Some(None) => err(format_args!(
                "member {} does not exist",
                String::from_utf8_lossy(&member[..member.len().min(128)])
            )),
            score => Ok(score.flatten().map(Point::of_score)),
        }
    })?;
    let has_extras = search.extras.contains(&true);
    let found = match (search.centre, &search.shape, &set) {
        _ if search.store.is_some() && has_extras => {
            let subject = if name == "geosearchstore" {
                "GEOSEARCHSTORE"
            } else {
                "STORE option in GEORADIUS"
            };
            return err(format_args!(
                "{subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            ));
        }
        (None, ..) => {
            return err(format_args!(
                "exactly one of FROMMEMBER or FROMLONLAT can be specified for {given}"
            ));
        }
        (_, None, _) => {
            return err(format_args!(
                "exactly one of BYRADIUS, BYBOX and BYPOLYGON can be specified for {given}"
            ));
        }
        _ if search.takes_any && search.count.is_none() => {
            return err("the ANY argument requires COUNT argument");
        }
        (Some((_, Some(centre))), Some(shape), Some(set)) => search.find(db, set, centre, shape)?,
        _ => Vec::new(),
    };
    if let Some(key) = search.store {
        db.require(Needs::Atomics)?;
        let entries = found.into_iter().map(|((member, score), distance)| {
            (member, if search.stores_distances { distance } else { score })
        });
        return Ok(SortedSet::store(db, key, &Vec::from_iter(entries))?.into());
    }
    if !has_extras {
        return Ok(Reply::bulks(found.into_iter().map(|((member, _), _)| member)));
    }
    db.check_size(found.len() * size_of::<[Reply; 7]>())?;
    let rows = found.into_iter().map(|((member, score), distance)| {
        let extras = [
            distance_reply(distance),
            Reply::Integer(score as i64),
            coordinates(Point::of_score(score)),
        ];
        let wanted = extras.into_iter().zip(search.extras).filter(|it| it.1).map(|it| it.0);
        Reply::Array([Reply::Bulk(member)].into_iter().chain(wanted).collect())
    });
    Ok(Reply::Array(rows.collect()))
}
