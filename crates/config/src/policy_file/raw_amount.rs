//! The serde forms of the fields that are a constant or depend on the check: `limit`, `burst`, `cost` and `starts`.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{
        Error, MapAccess, SeqAccess, Unexpected, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};
use tollgate_limit::{Amount, AmountSource, CostSource, CostSpec, TierNumber, TierTable};
use toml::Spanned;

use crate::raw::{Texts, Whole};

/// `limit` or `burst`: one number, a number for each tier, or the number in an attribute.
#[derive(Debug, PartialEq)]
pub(super) enum RawNumber {
    One(u64),
    By(RawTiers),
    From(RawSource),
}

impl RawNumber {
    pub(super) fn to_spec(&self) -> Amount {
        match self {
            Self::One(number) => Amount::Fixed(*number),
            Self::By(tiers) => Amount::Tiered(tiers.to_spec()),
            Self::From(source) => Amount::FromAttribute(AmountSource {
                attribute: source.from.get_ref().clone(),
                default: source.default,
                max: *source.max.get_ref(),
            }),
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct RawTiers {
    pub(super) by: Spanned<String>,
    pub(super) values: BTreeMap<String, Spanned<RawTier>>,
    pub(super) default: Spanned<RawTier>,
}

impl RawTiers {
    fn to_spec(&self) -> TierTable {
        let values = self.values.iter();
        let values = values.map(|(value, number)| (value.clone(), number.get_ref().0));
        TierTable {
            attribute: self.by.get_ref().clone(),
            values: values.collect(),
            default: self.default.get_ref().0,
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct RawSource {
    pub(super) from: Spanned<String>,
    pub(super) default: u64,
    pub(super) max: Spanned<u64>,
}

/// The fields of both kinds of table.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NumberTable {
    by: Option<Spanned<String>>,
    values: Option<BTreeMap<String, Spanned<RawTier>>>,
    default: Option<Spanned<RawTier>>,
    from: Option<Spanned<String>>,
    max: Option<Spanned<Whole>>,
}

impl NumberTable {
    fn into_number<E: Error>(self) -> Result<RawNumber, E> {
        let default = self.default.ok_or_else(|| E::missing_field("default"));
        if self.from.is_none() && self.max.is_none() {
            return Ok(RawNumber::By(RawTiers {
                by: self.by.ok_or_else(|| E::missing_field("by"))?,
                values: self.values.ok_or_else(|| E::missing_field("values"))?,
                default: default?,
            }));
        }
        if self.by.is_some() || self.values.is_some() {
            return Err(E::custom(
                "`from` and `max` cannot be combined with `by` and `values`",
            ));
        }
        let from = self.from.ok_or_else(|| E::missing_field("from"))?;
        let TierNumber::Units(default) = default?.get_ref().0 else {
            return Err(E::custom("with `from`, `default` must be a whole number"));
        };
        let max = self.max.ok_or_else(|| E::missing_field("max"))?;
        let max = Spanned::new(max.span(), max.get_ref().0);
        Ok(RawNumber::From(RawSource { from, default, max }))
    }
}

/// The number of one tier.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct RawTier(pub(super) TierNumber);

impl<'de> Deserialize<'de> for RawNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NumberVisitor)
    }
}

struct NumberVisitor;

impl<'de> Visitor<'de> for NumberVisitor {
    type Value = RawNumber;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "a whole number from 0 to 2^53, or { by = \"plan\", values = { free = 60 }, default = 60 }, \
             or { from = \"quota\", default = 60, max = 1000 }",
        )
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<RawNumber, E> {
        Whole::from_signed(value, &self).map(|Whole(number)| RawNumber::One(number))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<RawNumber, A::Error> {
        NumberTable::deserialize(MapAccessDeserializer::new(map))?.into_number()
    }
}

impl<'de> Deserialize<'de> for RawTier {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TierVisitor)
    }
}

struct TierVisitor;

impl Visitor<'_> for TierVisitor {
    type Value = RawTier;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a whole number from 0 to 2^53, or \"unlimited\"")
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<RawTier, E> {
        let number = Whole::from_signed(value, &self);
        number.map(|Whole(number)| RawTier(TierNumber::Units(number)))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<RawTier, E> {
        match text {
            "unlimited" => Ok(RawTier(TierNumber::Unlimited)),
            other => Err(E::invalid_value(Unexpected::Str(other), &self)),
        }
    }
}

/// `cost`: a number, an attribute, a sum written with `+` or as a list, or a number for each tier.
#[derive(Debug, PartialEq)]
pub(super) struct RawCost {
    terms: String,
    pub(super) attributes: Vec<String>,
    /// With tiers, `terms` is their default.
    pub(super) tiers: Option<RawNumber>,
}

impl RawCost {
    pub(super) fn to_spec(&self) -> CostSpec {
        match &self.tiers {
            Some(RawNumber::By(tiers)) => CostSpec::Tiered(tiers.to_spec()),
            Some(RawNumber::One(_) | RawNumber::From(_)) | None => {
                CostSpec::Terms(self.terms.clone())
            }
        }
    }
}

impl<'de> Deserialize<'de> for RawCost {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(CostVisitor)
    }
}

struct CostVisitor;

impl<'de> Visitor<'de> for CostVisitor {
    type Value = RawCost;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "a whole number from 0 to 2^53, an attribute, or a sum such as \"read+written\", \
             or { by = \"method\", values = { POST = 5 }, default = 1 }",
        )
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<RawCost, E> {
        let Whole(number) = Whole::from_signed::<E>(value, &self)?;
        self.visit_str(&number.to_string())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<RawCost, E> {
        Ok(RawCost {
            terms: text.to_owned(),
            attributes: CostSource::Attribute(text.to_owned()).attributes(),
            tiers: None,
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<RawCost, A::Error> {
        self.visit_str(
            &Texts::deserialize(SeqAccessDeserializer::new(list))?
                .0
                .join("+"),
        )
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<RawCost, A::Error> {
        let table = NumberTable::deserialize(MapAccessDeserializer::new(map))?;
        let default = table.default.as_ref().map(|tier| tier.get_ref().0);
        let (None, None, Some(TierNumber::Units(default))) = (&table.from, &table.max, default)
        else {
            return Err(A::Error::custom(
                "a table needs `by`, `values` and a whole number in `default`; to charge an attribute, write cost = \"tokens\"",
            ));
        };
        Ok(RawCost {
            tiers: Some(table.into_number::<A::Error>()?),
            ..self.visit_str::<A::Error>(&default.to_string())?
        })
    }
}

/// `starts`: a start, or the attribute that holds one.
#[derive(Debug, PartialEq)]
pub(super) struct RawStarts {
    pub(super) from: Option<Spanned<String>>,
    pub(super) default: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StartsTable {
    from: Spanned<String>,
    default: Option<Texts>,
}

impl<'de> Deserialize<'de> for RawStarts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(StartsVisitor)
    }
}

struct StartsVisitor;

impl<'de> Visitor<'de> for StartsVisitor {
    type Value = RawStarts;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a start such as 15, \"sunday\" or \"09:00\", or { from = \"billing_day\" }")
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<RawStarts, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<RawStarts, E> {
        Ok(RawStarts {
            from: None,
            default: Some(text.to_owned()),
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<RawStarts, A::Error> {
        let table = StartsTable::deserialize(MapAccessDeserializer::new(map)).map_err(|error| {
            // TOML passes an unquoted date or time as a table with a private field.
            match error.to_string().contains("$__toml") {
                true => A::Error::custom("write the date or time in quotes"),
                false => error,
            }
        })?;
        Ok(RawStarts {
            from: Some(table.from),
            default: table.default.map(|it| it.0.join(" ")),
        })
    }
}
