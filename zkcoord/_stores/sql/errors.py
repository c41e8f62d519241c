"""
Classifies the errors of PostgreSQL, MySQL and SQLite: by SQLSTATE or error number, since servers translate messages.

Text decides only where there is no telling code. libpq reports none for a failed connect, poolers use one code for all
their errors, and drivers have none for the settings that they refuse themselves.
"""

import re

from zkcoord._stores.leases.refusals import Verdict, describe

#: By SQLSTATE or its class, by MySQL's number, and by SQLite's name.
_CODES = {
    Verdict.STARTING: "57P03",
    Verdict.BLOCKED: "55P03 1205 3572 SQLITE_BUSY SQLITE_LOCKED",
    # 3F000: the user may use no schema of the search path.
    Verdict.NO_RIGHT: "42501 3F000 1044 1142 1143",
    # Wrong logins, databases and options; and missing columns, if another program has created the table.
    Verdict.REFUSED: "28 3D000 22023 42703 42704"
    " 1045 1046 1049 1054 1115 1130 1251 1698 1820 1862 2019 2059 3118 3159 4151"
    " SQLITE_READONLY SQLITE_CANTOPEN SQLITE_NOTADB",
    # Lost connections, conflicts, limits, shutdowns, timeouts, and a replica that a failover has yet to promote. The
    # class 53 and the last two lines are a lack of memory or disk space, and the failed writes that follow from it.
    Verdict.OUTAGE: "08 40 53 57 25006"
    " 1020 1040 1047 1053 1080 1129 1152 1158 1159 1160 1161 1180 1203 1213 1226 1290 1317 1792 1836 1927 1969"
    " 3024 3032 3100 3101 4031 9001 9002 9006"
    " 3 5 20 1021 1026 1037 1038 1041 1114 1135 1206 1534 1598 1637 3675 4081 4082"
    " 58030 SQLITE_FULL SQLITE_IOERR SQLITE_NOMEM",
    # pgbouncer's code for everything.
    Verdict.UNKNOWN: "08P01",
}
_VERDICTS = {code: verdict for verdict, codes in _CODES.items() for code in codes.split()}

#: A read-only transaction, server, storage engine or table; and a full disk or table. The session stays usable.
_REFUSES_WRITES = {"25006", "1792", "1290", "1836", "1874", "1036", "53100", "1021", "1114"}

#: A read-only storage engine under a general code, such as MariaDB's "cannot create table".
_READ_ONLY_ENGINE = re.compile(r"\(errno: 165\b")

#: MySQL's drivers give these numbers to errors of their own.
_OF_CLIENTS = re.compile(r"0|2\d\d\d")

# PyMySQL needs the module cryptography to send a password.
_REFUSED = re.compile(
    "authentication failed|no password supplied|pg_hba.conf|not permitted to log in|permission denied"
    "|'cryptography' package is required|invalid (connection option|\\w+ value)|connection info string"
    "|(database|role) .* does not exist|no such (database|user)|Tenant or user not found"
    "|certificate (verify failed|file|for)|does not support SSL|private key file"
    "|ClientConfiguration|ImproperlyConfigured|different (event )?loop"
    "|unsupported startup parameter|unrecognized configuration parameter|invalid value for parameter"
    "|invalid (port number|URI query|percent-encoded|dsn)|unexpected spaces|bad value for connect_timeout"
    "|invalid response to \\w+ negotiation|rejected SSL upgrade|SSL (is )?required|channel binding (is )?required"
    "|no such column|has no column"
    # A wrong password in PostgreSQL's other languages.
    "|Passwort|password falló|mot de passe|password fallita|パスワード|პაროლ|password 인증|парол|Lösenord|Password 认证"
    "|password gagal|autoryzacja hasłem|senha falhou|şifre doğrula|密码认证|密碼驗證"
)

#: What libpq passes on from a server stands after the severity and two spaces.
_OF_SERVER = re.compile(r"[^\s:]+ ?: {2}(.+)", re.DOTALL)

#: A lack of memory or disk space at a login, which has no code, or under a general code, such as MySQL's "cannot
#: create table". These are the operating system's words, and PostgreSQL's for "memory" in its languages.
_EXHAUSTED = re.compile(
    r"(?i)no space left|disk quota exceeded|disk (is )?full|(errno|errcode|error):? (12|28|122)\b"
    "|out of (shared )?memory|cannot allocate memory"
    "|(Speicher|Memory) aufgebraucht|memoria .*(agotada|esaurita)|mémoire .*épuisée|slut på .*minne"
    "|нехватка .*памяти|пам'яті|არასაკმარისი .*მეხსიერება|メモリ(不足|が足り)|메모리 부족|内存(用尽|不足)"
    "|(melebihi|kehabisan) memori|brak pamięci|sem memória|yetersiz bellek|memory yetersiz|記憶體(不足|用盡)"
)

_STARTING = re.compile("starting up|not yet accepting connections")

#: In the words of PostgreSQL and its poolers: starting, stopping, recovering, full, or waiting for a server.
_PASSES = re.compile(
    r"(?i)database system|not currently accepting|shutting down|terminating connection|too many|slots are reserved"
    r"|no more connections|max\w* ?(client|conn)|time.?out|timed.out|try again|retry|crashed|are down|is paused"
    r"|(cannot|could ?n.t|failed to|unable to) (connect|create|get)|connect failed|login has been failing"
    # PostgreSQL's own in its other languages: "the database system", "too many", "reserved" and "administrator".
    "|Datenbanksystem|zu viele|reserviert|administra"
    "|sistema de bases? de datos|demasiad|reservad"
    "|système de bases? de données|trop de|réservé"
    "|sistema di database|database (si sta|è in modalità)|tropp[ei]|riservat|amministra"
    "|databassystemet|för många|reserverade"
    "|система (баз|БД)|слишком много|багато|зарезерв|адм[иі]н[иі]страт"
    "|ბაზის სისტემ|ბევრი|სლოტები დაცულია|ადმინისტრატორ"
    "|データベースシステム|多すぎ|予約|管理者"
    "|데이터베이스 시스템|초과|남은 연결|관리자"
    "|数据库系统|太多|过多|预留|保留给|管理员"
    "|資料庫系統|過多|保留給|管理員"
    "|sistem database|terlalu banyak|slot koneksi"
    "|system bazy danych|zbyt wiele|zarezerwowane"
    "|sistema de banco de dados|muit[ao]s (clientes|conexões)"
    "|veritabanı (başlat|kapat|kurtarma)|(istemci|bağlantı) sayısı|yönetici talimat"
)


def code_of(error: BaseException) -> str:
    """Return an error's SQLSTATE, MySQL's number or SQLite's name; empty if it has none."""
    error = getattr(error, "orig", None) or error  # SQLAlchemy wraps the driver's
    if isinstance(error, OSError):
        return ""
    if error.args and isinstance(error.args[0], int):
        return str(error.args[0])
    if isinstance(number := getattr(error, "errno", None), int):  # MariaDB's own driver
        return str(number)
    if name := getattr(error, "sqlite_errorname", ""):
        return "_".join(name.split("_")[:2])
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def classify(error: Exception) -> Verdict:
    """As `Backend.classify`."""
    # SQLAlchemy's adapter for asyncpg raises errors of its own from the driver's.
    errors = [one for one in (error, error.__cause__) if one is not None]
    code, text = next(filter(None, map(code_of, errors)), ""), "\n".join(map(describe, errors))
    verdict = _VERDICTS.get(code) or (len(code) == 5 and _VERDICTS.get(code[:2])) or Verdict.UNKNOWN
    if verdict is not Verdict.UNKNOWN and code not in ("08001", "08004"):  # a driver's codes for any connect
        return verdict
    if _EXHAUSTED.search(text) or refuses_writes(error):
        return Verdict.OUTAGE
    if _REFUSED.search(text):
        return Verdict.REFUSED
    if _STARTING.search(text):
        return Verdict.STARTING
    said = _OF_SERVER.search(text)
    has_answered = said or (code and code != "08001" and not _OF_CLIENTS.fullmatch(code))
    # A code that is not listed says more than its text, unless it is one that poolers use for all their errors.
    is_vague = not code or code[:2] in ("08", "XX", "58") or code == "1105"
    if has_answered and not (is_vague and _PASSES.search(said[1] if said else text)):
        return Verdict.UNKNOWN
    return Verdict.OUTAGE


def refuses_writes(error: Exception) -> bool:
    """As `Pooled.refuses_writes`."""
    errors = (one for one in (error, error.__cause__) if one is not None)
    return any(code_of(one) in _REFUSES_WRITES or _READ_ONLY_ENGINE.search(str(one)) for one in errors)


def is_missing_table(error: Exception) -> bool:
    """Whether a statement has failed because one of zkcoord's tables does not exist."""
    return code_of(error) in ("42P01", "1146") or bool(re.search(r"no such table: \w*zkcoord_", str(error)))


def is_duplicate_table(error: Exception) -> bool:
    """Whether ``CREATE TABLE`` has failed because another client was faster."""
    is_in_sqlite = code_of(error) == "SQLITE_ERROR" and "already exists" in str(error)
    return is_in_sqlite or code_of(error) in ("42P07", "42710", "23505", "1050")


def is_locked(error: Exception) -> bool:
    """Whether a transaction blocks the table, row or file, or has just changed the row under strict isolation."""
    return classify(error) is Verdict.BLOCKED or code_of(error) in ("40001", "40P01", "1020", "1213")
