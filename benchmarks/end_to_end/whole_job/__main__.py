from benchmarks.support.command import main

if __name__ == "__main__":
    main("end_to_end.whole_job", "jobs")
