"""A till on the blocking driver that the argument names, with rows as dicts. It cancels a sale, and completes one."""

import sys

from sales import OPTIONS, RECEIPT, app

from streamfw.integrations.sync import SyncApp

match sys.argv[1]:
    case "psycopg":
        import psycopg.rows

        connection = psycopg.connect(row_factory=psycopg.rows.dict_row)
    case "psycopg2":
        import psycopg2.extras

        connection = psycopg2.connect("", cursor_factory=psycopg2.extras.RealDictCursor)
    case "pymysql":
        import pymysql.cursors

        connection = pymysql.connect(read_default_file="my.cnf", cursorclass=pymysql.cursors.DictCursor)
    case "sqlite3":
        import sqlite3

        connection = sqlite3.connect("shop.db", autocommit=False)
        connection.row_factory = lambda cursor, row: dict(sqlite3.Row(cursor, row))

events = SyncApp(app, subscribe=False)
events.publish("receipts", b"cancelled", using=connection)
connection.rollback()
events.publish("receipts", RECEIPT, using=connection, **OPTIONS)
events.publish_many("receipts", [b"", RECEIPT], using=connection)
connection.commit()
connection.close()
events.close()
