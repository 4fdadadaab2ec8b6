"""The rules by which rows are read and accepted, and the version that has introduced each.

An import stores its version as the option "reader", and keeps those rules when it is resumed. If it accepted one row
more or less, its chunks would shift, which skips one row and repeats another. So a new rule needs a new version.
"""

#: The version of a new import.
READER = 9
#: The version of an import that has stored none.
UNVERSIONED = 1


class ReadingRules:
    def __init__(self, version: int) -> None:
        self.version = version
        # 0.2.0
        self.detects_dialect = version >= 2
        self.reads_regional_cells = version >= 2
        self.handles_unnamed_columns = version >= 2
        self.finds_header_after_bom = version >= 2
        #: The handler's priority and policy apply, and so does the signature behind its decorators.
        self.follows_handler = version >= 2
        self.allows_policy_keys = version >= 2
        # 0.3.0
        self.checks_layout = version >= 3
        #: A cell such as ="007" is its text.
        self.unwraps_formulas = version >= 3
        #: A sheet's merged cells, totals, errors and number formats count.
        self.reads_sheet_as_shown = version >= 3
        self.reads_null_words = version >= 3
        self.reads_amounts_and_unix_times = version >= 3
        #: The rows of a JSON file can be scalars, or lie under a key.
        self.finds_json_rows = version >= 3
        self.matches_json_keys = version >= 3
        self.allows_order_keys = version >= 3
        # 0.4.0 to 0.7.0
        self.holds_back_sequences = version >= 4
        self.has_digests = version >= 4
        #: Earlier imports have rejected them, and their corrections refer to the rejected rows by number.
        self.skips_empty_rows = version >= 5
        self.is_in_directory = version >= 5
        # 0.9.0
        #: A time such as 14.05 is rejected. This version also gives more annotations' columns a type.
        self.checks_times = version >= 6
        # 0.19.0
        #: Totals, doubtful cells, uncalculated formulas, and a workbook's durations in number columns are rejected.
        self.rejects_doubtful = version >= 7
        # 0.20.0
        self.rejects_labelled_totals = version >= 8
        self.reads_pandas_metadata = version >= 8
        # 0.21.0
        self.rejects_rounded_codes = version >= 9
