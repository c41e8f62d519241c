/*
Can a client believe in its session for longer than the servers keep it? Tries every order of events in whole-number
time, breadth first, and prints the shortest counterexample. `test_lease_model.py` has the rules and runs this.

    client --- follower F === leader L --- G, a server that every majority without L shares with every majority of L

The parts behave as in the source of ZooKeeper 3.8 and 3.9:

- Each link is a queue. A message arrives at any later time or never, which covers stalls, cuts, and pauses of the
  client and of F.
- F notes the session in its table before it does anything else with a request. One thread of F takes what L sends, in
  order. It answers a ping with the table at once, and passes the answer to a sync or a write on.
- L takes what F sends in order. Only the answer to a ping, or a Connect, touches the session. L pings every `half`, at
  most `late` later. L may be paused; after that, it does its overdue ping and its other work in any order.
- L may end the session from T after the last touch. From then on it ignores touches and refuses writes, but still
  answers a sync. The end counts when G has accepted it.
- G may join a new leader at any time, and then acknowledges nothing more to L. The new leader gives the session T from
  its own start.

A rule is a chain of requests, each sent a least time after the answer before it. When the last one is answered, the
client believes that the session lives until T after the first was sent. One chain is enough: other requests could only
touch the session once more. Whole numbers are enough: all limits are closed, so a violation in real time implies one in
whole numbers (Henzinger, Manna, Pnueli 1992, "What good are digital clocks?").

Usage: search NAME=NUMBER... CHAIN
    CHAIN   the requests, such as "read K:sync D:sync either". A request is read (F answers it alone), sync, write
            (needs a majority), either (sync or write) or connect. `K:` and `D:` give the least time since the answer
            before it.
    led=1   believe no longer than T after the newest answered write was sent
    half, T, K, D, horizon                  times
    late, pauses, elect, direct, observer   what may go wrong; direct: the client is connected to L; observer: F gets
                                            everything from another follower, M
    limit                                   most states, in millions
Prints "holds", "fails" or "limit", the number of states, and the counterexample. The exit code is 0 in each case.
*/
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <sstream>
#include <string>
#include <vector>
using std::max;
using std::string;
using std::vector;

static const int8_t NEVER = -60;

static std::map<string, int> option = {
    {"half", 1}, {"T", 4}, {"K", 2}, {"D", 1}, {"horizon", 6}, {"led", 0}, {"limit", 150},
    {"late", 0}, {"pauses", 0}, {"elect", 0}, {"direct", 0}, {"observer", 0},
};

struct Request {
    string kind;
    int gap;  // least time since the answer before it
};

// Where the client's request is.
enum Phase : int8_t { UNSENT, TO_SERVER, AMONG_SERVERS, TO_CLIENT, IN_VAIN, COMPLETE };
// What F sends towards L, three bits each, and what L sends towards F, two bits each.
enum Upward { TOUCH = 1, SYNC, WRITE, CONNECT };
enum Downward { PING = 1, ANSWER };

template <int BITS> struct Queue {
    uint32_t items : 27, count : 5;
    void push(uint32_t item) {
        if ((count + 1) * BITS > 27) { puts("queue too long"); exit(2); }
        items |= item << (BITS * count++);
    }
    int pop() {
        int item = items & ((1 << BITS) - 1);
        items >>= BITS;
        count--;
        return item;
    }
};

struct State {
    Queue<3> to_leader, from_observer;    // the second is used only with an observer, between it and M
    Queue<2> from_leader, to_observer;
    int8_t now;
    // the client
    int8_t step, phase, is_write, first_sent, answered, basis;  // it believes until basis + T
    // F and, with an observer, M
    int8_t is_noted, is_noted_by_m, m_ping_due;
    // L
    int8_t touched, ping_due, ping_must, is_paused, pauses, is_ending;
    int8_t write;  // 1 proposed to G, 2 accepted
    // G
    int8_t is_ended, has_left, left_at, new_leader_at;
    int8_t padding[3];
    bool operator==(const State& other) const { return !memcmp(this, &other, sizeof(State)); }
};
static_assert(sizeof(State) % 8 == 0, "hashed in words of 8 bytes");

// --- every state seen, with the one it came from

static vector<State> states;
static vector<uint32_t> from, table;
static vector<const char*> events;

static uint64_t hash_of(const State& state) {
    uint64_t words[sizeof(State) / 8], hash = 0x9E3779B97F4A7C15ull;
    memcpy(words, &state, sizeof(State));
    for (uint64_t word : words) { hash ^= word; hash *= 0xD6E8FEB86659FD93ull; hash ^= hash >> 32; }
    return hash;
}

static void grow() {
    table.assign(max<size_t>(table.size() * 4, 1 << 16), 0);
    const size_t mask = table.size() - 1;
    for (size_t n = 0; n < states.size(); n++) {
        size_t i = hash_of(states[n]) & mask;
        while (table[i]) i = (i + 1) & mask;
        table[i] = n + 1;
    }
}

static bool add(const State& state, uint32_t parent, const char* event) {
    if (2 * states.size() >= table.size()) grow();
    const size_t mask = table.size() - 1;
    size_t i = hash_of(state) & mask;
    for (; table[i]; i = (i + 1) & mask)
        if (states[table[i] - 1] == state) return false;
    states.push_back(state);
    from.push_back(parent);
    events.push_back(event);
    table[i] = states.size();
    return true;
}

// --- the search

static const char* violation(const State& s, int T) {
    if (s.is_ended) return s.now < s.basis + T ? "L has ended the session, and the client still believes" : nullptr;
    if (!s.has_left && !s.is_ending && s.basis > s.touched)
        return "L may end the session before the client stops believing";
    if (s.new_leader_at != NEVER && s.basis > s.new_leader_at)
        return "the new leader may end the session before the client stops believing";
    return nullptr;
}

static const char* search(const vector<Request>& chain) {
    const int half = option["half"], T = option["T"], horizon = option["horizon"], late = option["late"];
    const bool led = option["led"], elect = option["elect"], direct = option["direct"], observer = option["observer"];
    const size_t limit = option["limit"] * size_t(1'000'000);

    // What the client believed before: as much as can be right, or nothing.
    for (int ping_due = 0; ping_due <= half; ping_due++)
        for (int basis : {0, int(NEVER)}) {
            State s;
            memset(&s, 0, sizeof s);
            s.answered = s.left_at = s.new_leader_at = NEVER;
            s.basis = basis;
            s.ping_due = ping_due;
            s.ping_must = ping_due + late;
            s.pauses = option["pauses"];
            add(s, 0, "");
        }

    for (size_t i = 0; i < states.size(); i++) {
        if (states.size() > limit) return "limit";
        const State s = states[i];
        const char* why = nullptr;
        State t = s;  // what comes next; each `go` adds it and begins anew
        auto go = [&](const char* event) {
            if (!why && add(t, i + 1, event)) why = violation(t, T);
            t = s;
        };

        // --- time
        const bool is_ping_late = !s.is_paused && s.now >= s.ping_must;
        if (s.now < horizon && !is_ping_late && !(observer && s.now >= s.m_ping_due)) {
            t.now++;
            go("");
        }

        // --- the client
        const Request& request = chain[s.step];
        if (s.phase == UNSENT && (s.step == 0 || s.now >= s.answered + request.gap)) {
            auto send = [&](const char* event, bool is_write) {
                t.phase = TO_SERVER;
                t.is_write = is_write;
                if (s.step == 0) t.first_sent = s.now;
                go(event);
            };
            if (request.kind == "read") send("client sends a read", false);
            if (request.kind == "connect") send("client sends a Connect", false);
            if (request.kind == "sync" || request.kind == "either") send("client sends a sync", false);
            if (request.kind == "write" || request.kind == "either") send("client sends a write", true);
        }
        if (s.phase == TO_CLIENT) {
            t.answered = s.now;
            if (s.step + 1 < int(chain.size())) {
                t.phase = UNSENT;
                t.step++;
                go("client has the answer");
            } else if (led && !s.is_write && request.kind != "connect" && s.now >= s.basis + T) {
                // A sync is answered even if the session has ended. Before the deadline it cannot have; after it, only
                // a write tells.
                t.phase = IN_VAIN;
                go("client has the answer too late");
            } else {
                // The newest answered write was sent when G left L, at the latest. That is the least favourable moment,
                // so it stands for all others.
                const int newest_write = s.has_left ? s.left_at : s.now;
                t.phase = COMPLETE;
                t.basis = max<int>(s.basis, led ? std::min<int>(s.first_sent, newest_write) : s.first_sent);
                go("client has the answer, and believes");
            }
        }

        // --- F: requests of the client
        auto& to_f = observer ? t.to_observer : t.from_leader;
        auto& from_f = observer ? t.from_observer : t.to_leader;
        if (s.phase == TO_SERVER && !direct) {
            t.phase = AMONG_SERVERS;
            if (request.kind == "connect") {
                from_f.push(CONNECT);
                go("F forwards the Connect");
            } else if (request.kind == "read") {
                t.is_noted = 1;
                t.phase = TO_CLIENT;
                go("F hears it and answers");
            } else {
                t.is_noted = 1;
                from_f.push(s.is_write ? WRITE : SYNC);
                go("F hears it and forwards it");
            }
        }
        // --- F: what L sent
        if (to_f.count) {
            if (to_f.pop() == ANSWER) {
                t.phase = TO_CLIENT;
                go("F answers the client");
            } else if (s.is_noted) {
                t.is_noted = 0;
                from_f.push(TOUCH);
                go("F answers a ping and reports the session");
            } else {
                go("F answers a ping");
            }
        }

        // --- M, between an observer and L: it pings F by its own clock, and reports what it heard when L pings it
        if (observer) {
            if (s.from_observer.count) {
                const int item = t.from_observer.pop();
                if (item == TOUCH) t.is_noted_by_m = 1; else t.to_leader.push(item);
                go(item == TOUCH ? "M hears of the session" : "M forwards the request");
            }
            if (s.from_leader.count) {
                if (t.from_leader.pop() == ANSWER) {
                    t.to_observer.push(ANSWER);
                    go("M passes the answer on");
                } else {
                    t.is_noted_by_m = 0;
                    if (s.is_noted_by_m) t.to_leader.push(TOUCH);
                    go(s.is_noted_by_m ? "M answers a ping and reports the session" : "M answers a ping");
                }
            }
            if (s.now >= s.m_ping_due) {
                t.m_ping_due = s.now + half;
                t.to_observer.push(PING);
                go("M sends a ping");
            }
        }

        // --- L
        if (s.is_paused) {
            t.is_paused = 0;
            t.ping_must = max<int>(s.ping_must, s.now + late);
            go("L goes on");
        } else {
            if (s.now >= s.ping_due) {
                t.ping_due = s.now + half;
                t.ping_must = t.ping_due + late;
                if (!direct) t.from_leader.push(PING);
                go(direct ? "" : "L sends a ping");
            }
            const bool is_refused = s.is_ending && (s.is_write || request.kind == "connect");
            if (s.phase == TO_SERVER && direct && !is_refused) {
                if (!s.is_ending) t.touched = s.now;
                t.phase = s.is_write ? AMONG_SERVERS : TO_CLIENT;
                t.write = s.is_write;
                go(s.is_write ? "L proposes the write" : "L answers by itself");
            }
            if (s.to_leader.count) {
                const int item = t.to_leader.pop();
                if (item == TOUCH) {
                    if (!s.is_ending) t.touched = s.now;
                    go(s.is_ending ? "L hears of the session too late" : "L hears of the session");
                } else if (item == SYNC) {
                    t.from_leader.push(ANSWER);
                    go("L answers the sync");
                } else if (item == WRITE && !s.is_ending) {
                    t.write = 1;
                    go("L proposes the write");
                } else if (item == CONNECT && !s.is_ending) {
                    t.touched = s.now;
                    t.from_leader.push(ANSWER);
                    go("L takes the session back");
                }
                t = s;
            }
            if (s.write == 2) {
                t.write = 0;
                if (direct) t.phase = TO_CLIENT; else t.from_leader.push(ANSWER);
                go("L commits the write");
            }
            if (!s.is_ending && s.now >= s.touched + T) {
                t.is_ending = 1;
                go("L ends the session");
            }
            if (s.pauses && s.now <= s.ping_due) {  // not again before an overdue ping is out
                t.is_paused = 1;
                t.pauses--;
                go("L is paused");
            }
        }

        // --- G
        if (!s.has_left) {
            if (s.write == 1) {
                t.write = 2;
                go("G accepts the write");
            }
            if (s.is_ending && !s.is_ended) {
                t.is_ended = 1;
                go("G accepts the end of the session");
            }
            if (elect) {
                t.has_left = 1;
                t.left_at = s.now;
                go("G joins a new leader");
            }
        } else if (s.new_leader_at == NEVER && !s.is_ended) {
            t.new_leader_at = s.now;
            go("the new leader starts");
        }
        if (why) return why;
    }
    return nullptr;
}

int main(int count, char** arguments) {
    vector<Request> chain;
    for (int i = 1; i < count; i++) {
        const string argument = arguments[i];
        const size_t equals = argument.find('=');
        if (equals != string::npos) {
            const string name = argument.substr(0, equals);
            if (!option.count(name)) { fprintf(stderr, "unknown option: %s\n", name.c_str()); return 2; }
            option[name] = atoi(argument.c_str() + equals + 1);
            continue;
        }
        std::istringstream words(argument);
        for (string word; words >> word;) {
            const size_t colon = word.find(':');
            const int gap = colon == string::npos ? 0 : option[word.substr(0, colon)];
            chain.push_back({colon == string::npos ? word : word.substr(colon + 1), gap});
        }
    }
    const char* why = search(chain);
    const bool is_limit = why && !strcmp(why, "limit");
    printf("%s %zu\n", !why ? "holds" : is_limit ? "limit" : "fails", states.size());
    if (why && !is_limit) {
        vector<size_t> path;
        for (size_t i = states.size(); i; i = from[i - 1]) path.push_back(i - 1);
        for (size_t j = path.size(); j--;)
            if (*events[path[j]]) printf("%4d  %s\n", states[path[j]].now, events[path[j]]);
        printf("      %s\n", why);
    }
}
