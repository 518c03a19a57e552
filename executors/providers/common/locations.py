"""Reads a group's `location`.  It imports little, because `validate` uses it."""

from collections.abc import Iterable

CONTINENTS = {
    "africa": "AO BF BI BJ BW CD CF CG CI CM CV DJ DZ EG EH ER ET GA GH GM GN GQ GW KE KM LR LS LY"
    " MA MG ML MR MU MW MZ NA NE NG RE RW SC SD SH SL SN SO SS ST SZ TD TG TN TZ UG YT ZA ZM ZW",
    "asia": "AE AF AM AZ BD BH BN BT CN GE HK ID IL IN IO IQ IR JO JP KG KH KP KR KW KZ LA LB LK MM"
    " MN MO MV MY NP OM PH PK PS QA SA SG SY TH TJ TL TM TR TW UZ VN YE",
    "europe": "AD AL AT AX BA BE BG BY CH CY CZ DE DK EE ES FI FO FR GB GG GI GR HR HU IE IM IS IT"
    " JE LI LT LU LV MC MD ME MK MT NL NO PL PT RO RS RU SE SI SJ SK SM UA VA XK",
    "north-america": "AG AI AW BB BL BM BQ BS BZ CA CR CU CW DM DO GD GL GP GT HN HT JM KN KY LC MF"
    " MQ MS MX NI PA PM PR SV SX TC TT US VC VG VI",
    "oceania": "AS AU CC CK CX FJ FM GU KI MH MP NC NF NR NU NZ PF PG PN PW SB TK TO TV VU WF WS",
    "south-america": "AR BO BR CL CO EC FK GF GY PE PY SR UY VE",
}
EXPECTED = f'a country\'s ISO code, such as "DE" or "GB", or one of {", ".join(CONTINENTS)}'


def expand_to_country_codes(locations: Iterable[str]) -> frozenset[str]:
    """Expand continent names and country codes into a set of country codes.

    Raises ValueError with a description of the valid values.
    """
    known = " ".join(CONTINENTS.values()).split()
    codes = {
        code
        for location in locations
        for code in CONTINENTS.get(location.lower(), location.upper()).split(" ")
    }
    if not codes.issubset(known):
        raise ValueError(EXPECTED)
    return frozenset(codes)
