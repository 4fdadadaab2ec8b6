"""Writes xlsx and xls workbooks."""

import io

import xlsxwriter
import xlwt


def xlsx(**sheets):
    """A cell is a value, or a pair of a value and a number format."""
    file = io.BytesIO()
    with xlsxwriter.Workbook(file, {"in_memory": True}) as book:
        for name, rows in sheets.items():
            sheet = book.add_worksheet(name)
            for y, row in enumerate(rows):
                for x, cell in enumerate(row):
                    args = (cell[0], book.add_format({"num_format": cell[1]})) if type(cell) is tuple else (cell,)
                    sheet.write(y, x, *args)
    return file.getvalue()


def xls(edit=lambda book: None, **sheets):
    """Cells are as for `xlsx`. `edit` can change the workbook before it is saved."""
    book = xlwt.Workbook()
    for name, rows in sheets.items():
        sheet = book.add_sheet(name)
        for y, row in enumerate(rows):
            for x, cell in enumerate(row):
                args = (cell[0], xlwt.easyxf(num_format_str=cell[1])) if type(cell) is tuple else (cell,)
                sheet.write(y, x, *args)
    edit(book)
    file = io.BytesIO()
    book.save(file)
    return file.getvalue()
